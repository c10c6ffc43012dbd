//! The supervisor's connection to the feeder. It starts a feeder if none runs, and replaces one that has died.
//!
//! Invariant: [`FeederLink::armed`] succeeds only if the watchdog is as good as the machine has told the cluster.

use std::io::{
    ErrorKind, {self},
};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use leaseward_os::{SocketPath, spawn};
use leaseward_state::Code;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::{error, info, warn};

use super::protocol::{
    Device, HeldInstances, ROLE, Reply, Request, Setting, {self},
};
use crate::limits::{ACK_WAIT, FEEDER_POLL, FEEDER_WAIT};
use crate::os::stall;
use crate::shim::launch::Program;

/// The longest timeout that the watchdog will have, or `None` if it does not earn fence level F4.
type PromisedTimeout = Option<Duration>;

/// Keeps the feeder informed of the machine's instances.
pub(crate) struct FeederLink {
    /// The instances, and a number that counts their changes.
    holdings: watch::Sender<(u64, HeldInstances)>,
    /// The last number that the feeder has answered, and whether an instance may start.
    verdict: watch::Receiver<(u64, Result<(), String>)>,
    is_required: bool,
    task: JoinHandle<()>,
}

impl FeederLink {
    /// Connects in the background. `promised` gets the outcome. Without a setting, no feeder is started.
    pub(crate) fn open(
        run_dir: PathBuf,
        shim: Program,
        setting: Option<Setting>,
        holdings: HeldInstances,
        promised: oneshot::Sender<Result<PromisedTimeout, String>>,
    ) -> Self {
        let ((holdings, holdings_rx), (verdict_tx, verdict)) =
            (watch::channel((1, holdings)), watch::channel((0, Ok(()))));
        let is_required = setting.is_some();
        let connection = Connection { run_dir, shim, setting, stream: None };
        let task = spawn(connection.run(holdings_rx, verdict_tx, promised));
        Self { holdings, verdict, is_required, task }
    }

    /// Sends the feeder the instances that `current` returns, if there is a feeder and they have changed.
    pub(crate) fn publish(&self, current: impl FnOnce() -> HeldInstances) {
        if self.holdings.is_closed() {
            return;
        }
        let current = current();
        self.holdings.send_if_modified(|(revision, holdings)| {
            let has_changed = *holdings != current;
            (*revision, *holdings) = (*revision + u64::from(has_changed), current);
            has_changed
        });
    }

    /// Waits until the watchdog guards the published instances, or returns why it does not.
    pub(crate) fn armed(&self) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let (revision, mut verdict, is_required) = (self.holdings.borrow().0, self.verdict.clone(), self.is_required);
        async move {
            if !is_required {
                return Ok(());
            }
            let answered = verdict.wait_for(|(answered, _)| *answered >= revision).await;
            let verdict = answered.map_or_else(|_| Err("it has no feeder".to_owned()), |answer| answer.1.clone());
            verdict.map_err(|why| format!("cannot arm the watchdog: {why} ({})", Code::WatchdogUnusable.as_str()))
        }
    }

    /// Disconnects, once the feeder has the published instances.
    pub(crate) async fn close(self) {
        let Self { holdings, mut task, .. } = self;
        drop(holdings);
        let _ = timeout(ACK_WAIT, &mut task).await;
        task.abort();
    }
}

struct Connection {
    run_dir: PathBuf,
    shim: Program,
    setting: Option<Setting>,
    stream: Option<BufReader<UnixStream>>,
}

impl Connection {
    async fn run(
        mut self,
        mut holdings: watch::Receiver<(u64, HeldInstances)>,
        verdict: watch::Sender<(u64, Result<(), String>)>,
        promised: oneshot::Sender<Result<PromisedTimeout, String>>,
    ) {
        let (mut promised, mut promised_timeout, mut overdue) = (Some(promised), None, None);
        loop {
            let (revision, current) = holdings.borrow_and_update().clone();
            let reply = self.request(current).await;
            if let Some(promised) = promised.take() {
                let outcome = self.promised_timeout(&reply);
                let _ = promised.send(outcome.clone());
                let Ok(outcome) = outcome else { return };
                promised_timeout = outcome;
            }
            if reply.is_err() && self.setting.is_none() {
                return;
            }

            if let Ok(reply) = &reply
                && std::mem::replace(&mut overdue, reply.overdue.clone()) != reply.overdue
            {
                match &reply.overdue {
                    Some(server) => error!(server, "server is not released after its lease; the watchdog is not fed"),
                    None => info!("no server is past its lease; the watchdog is fed again"),
                }
            }
            let _ = verdict.send((revision, reply.and_then(|reply| may_start(reply, promised_timeout))));

            // A request without a change finds a feeder that has died.
            if let Ok(Err(_)) = timeout(FEEDER_POLL, holdings.changed()).await {
                return;
            }
        }
    }

    fn promised_timeout(&self, reply: &Result<Reply, String>) -> Result<PromisedTimeout, String> {
        let Some(setting) = &self.setting else { return Ok(None) };
        let Device { path, timeout, weakness } = reply.as_ref().map_err(String::clone)?.device.clone()?;
        if let Some(why) = weakness {
            let code = Code::WatchdogUnusable;
            warn!(watchdog = %path.display(), why, "{code}: this watchdog does not qualify for fence level F4");
            return Ok(None);
        }
        info!(watchdog = %path.display(), ?timeout, "watchdog is ready");
        // A device that is armed under an earlier setting gets the new timeout when it is next opened.
        Ok(Some(timeout.max(setting.timeout)))
    }

    async fn request(&mut self, holdings: HeldInstances) -> Result<Reply, String> {
        let request = Request { setting: self.setting.clone(), holdings };
        // The feeder may have died, or have been about to exit, so the second attempt finds a new one.
        let reply = match self.exchange(&request).await {
            Err(error) if error.kind() != ErrorKind::TimedOut => self.exchange(&request).await,
            reply => reply,
        };
        reply.map_err(|error| format!("cannot reach the process that feeds it: {error}"))
    }

    async fn exchange(&mut self, request: &Request) -> io::Result<Reply> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => BufReader::new(self.connect().await?),
        };
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        let mut reply = Vec::new();
        let exchange = async {
            stream.get_mut().write_all(&line).await?;
            stream.read_until(b'\n', &mut reply).await
        };
        timeout(FEEDER_WAIT, exchange).await??;
        let reply = serde_json::from_slice(&reply)?;
        self.stream = Some(stream);
        Ok(reply)
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        let path = protocol::socket(&self.run_dir);
        let socket = SocketPath::new(&path)?;
        let is_absent = |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused);
        match UnixStream::connect(socket.address()).await {
            Err(error) if is_absent(&error) && self.setting.is_some() => {}
            connected => return connected,
        }

        // The connection comes before the feeder, which exits if it has no agent.
        let _ = stall::remove_file(&path);
        let listener = stall::may_block(|| UnixListener::bind(socket.address()))?;
        let stream = UnixStream::connect(socket.address()).await?;
        let mut command = Command::new(&self.shim.exe);
        command.args(&self.shim.arguments).arg(ROLE).arg(&self.run_dir).env_clear().current_dir("/");
        let mut feeder = command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        spawn(async move { drop(feeder.wait().await) });
        Ok(stream)
    }
}

/// Returns why no instance may start under this state of the feeder.
fn may_start(reply: Reply, promised_timeout: PromisedTimeout) -> Result<(), String> {
    let Device { path, timeout, weakness } = reply.device?;
    if !reply.is_armed {
        return Err(format!("server {} is not released after its lease", reply.overdue.unwrap_or_default()));
    }
    match (promised_timeout, weakness) {
        (Some(_), Some(weakness)) => Err(format!("{}: {weakness}", path.display())),
        (Some(promised), None) if timeout > promised => {
            Err(format!("{} needs machine.watchdog_timeout = \"{timeout:?}\"", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_starts_only_under_the_promised_watchdog() {
        let reply = |seconds, weakness: Option<&str>, is_armed| {
            let (timeout, weakness) = (Duration::from_secs(seconds), weakness.map(str::to_owned));
            Reply { device: Ok(Device { path: "/dev/x".into(), timeout, weakness }), is_armed, overdue: None }
        };
        let promised_timeout = Some(Duration::from_secs(10));
        assert_eq!(may_start(reply(10, None, true), promised_timeout), Ok(()));
        assert_eq!(may_start(reply(60, Some("weak"), true), None), Ok(()));
        for broken in [reply(11, None, true), reply(10, Some("weak"), true), reply(10, None, false)] {
            may_start(broken, promised_timeout).unwrap_err();
        }
    }
}
