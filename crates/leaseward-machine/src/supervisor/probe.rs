//! Runs a single health check.
//!
//! Invariant: a check ends within its timeout and leaves no process behind. The exception is a command that blocks
//! while starting; once a few are blocked, no more are started.
//!
//! HTTP checks do not use TLS, follow redirects (3xx is success) or inspect the body.

use std::io;
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_os::{Account, clean_command, kill_group, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::server::{CheckContext, HealthCheck, HttpTarget, Probe, ServerKind, ServerSpec};
use leaseward_state::text::program_name;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::{Mutex, Semaphore};
use tracing::warn;

use crate::limits::{BLOCKED_SPAWNS_MAX, PID_FILE_POLL, STATUS_LINE_BYTES_MAX};
use crate::os::process::ProcessId;
use crate::os::spawn::spawn;
use crate::os::{family, kernel};
use crate::shim::context::{Call, CallError, Context, Exec, ExecOutput};
use crate::shim::protocol::Order;
use crate::shim::{environment, ocf};

/// Runs the health checks of one run of a server.
pub(super) struct Prober {
    server: Context,
    host: Arc<HostContext>,
    init_pid: u32,
    /// The main process, as the host sees it.
    pid: u32,
    /// Where a command without `context` runs, once that is decided.
    context: Option<CheckContext>,
    /// How often the command has passed on the host after failing in the server's context.
    host_passes: u64,
    reloading: Arc<Mutex<()>>,
    /// Whether the last check failed in a way that a restart would not fix.
    pub(super) failed_permanently: bool,
}

/// What a command check needs to run on the host.
struct HostContext {
    order: Order,
    spec: ServerSpec,
    /// The server's user and variables. They are looked up once, because that may block.
    login: OnceLock<Account>,
    /// A permit is held while a command is being spawned.
    spawn_permits: Arc<Semaphore>,
}

impl HostContext {
    fn login(&self) -> Result<&Account, String> {
        if let Some(cached) = self.login.get() {
            return Ok(cached);
        }
        let account = Account::lookup(self.spec.user.as_deref())?;
        let variables = environment(&self.order, &self.spec, &account)?;
        Ok(self.login.get_or_init(|| Account { variables, ..account }))
    }

    fn directory(&self) -> &str {
        self.spec.directory.as_deref().unwrap_or("/")
    }
}

impl Prober {
    pub(super) fn new(
        order: Order,
        spec: ServerSpec,
        server: Context,
        init_pid: u32,
        pid: u32,
        reloading: Arc<Mutex<()>>,
    ) -> Self {
        let context = match spec.kind {
            ServerKind::Simple => None,
            ServerKind::Forking { .. } | ServerKind::Ocf(_) => Some(CheckContext::Server),
            ServerKind::ResourcesOnly => Some(CheckContext::Host),
        };
        let host = HostContext {
            order,
            spec,
            login: OnceLock::new(),
            spawn_permits: Arc::new(Semaphore::new(BLOCKED_SPAWNS_MAX)),
        };
        Self {
            server,
            host: Arc::new(host),
            init_pid,
            pid,
            context,
            host_passes: 0,
            reloading,
            failed_permanently: false,
        }
    }

    /// Waits until a daemon, a unit or an OCF resource has started. Returns its main process, or init if it has none.
    pub(super) async fn started(&mut self) -> u32 {
        let main: Vec<i32> = loop {
            match self.server.call(Call::MainProcesses).await {
                Ok(main) => break main,
                Err(_) => tokio::time::sleep(PID_FILE_POLL).await,
            }
        };
        let init = self.init_pid;
        if self.host.order.unit().is_some() {
            // A unit has no PID namespace, so the ID needs no translation.
            self.pid = main.first().map_or(init, |pid| pid.cast_unsigned());
            return self.pid;
        }
        let descendants = spawn_blocking(move || family::descendants(init)).await.unwrap_or_default();
        self.pid = descendants
            .iter()
            .find(|process| main.contains(&process.pid.as_raw()))
            .map_or(init, |process| process.listed);
        self.pid
    }

    /// Waits until a unit has another main process, as after `systemctl restart`, and returns it. Cancel safe.
    pub(super) async fn main_replaced(&mut self) -> u32 {
        if self.host.order.unit().is_none() || self.pid == self.init_pid {
            return std::future::pending().await;
        }
        if let Ok(Some(old)) = ProcessId::from_pid(self.pid).and_then(ProcessId::open) {
            let _ = old.ended().await;
        }
        loop {
            let main = self.server.call::<Vec<u32>>(Call::MainProcesses).await.unwrap_or_default();
            match main.first().filter(|new| **new != self.pid) {
                Some(new) => {
                    self.pid = *new;
                    return self.pid;
                }
                None => tokio::time::sleep(PID_FILE_POLL * 10).await,
            }
        }
    }

    /// Checks once; `Err` says what failed. Cancel safe: a command is killed with its group.
    pub(super) async fn probe(&mut self, check: &HealthCheck) -> Result<(), Failure> {
        let limit = Duration::from_millis(check.timeout_ms.max(1));
        match &check.probe {
            Probe::Process => {
                let _no_reload = Arc::clone(&self.reloading).lock_owned().await;
                within(limit, self.monitor(limit)).await
            }
            Probe::Tcp(address) => {
                let connect =
                    async { TcpStream::connect(address).await.map(drop).map_err(|e| format!("connect: {e}")) };
                within(limit, connect).await
            }
            Probe::Http(url) => within(limit, get(url)).await,
            Probe::Command { command, context } => match context.or(self.context) {
                Some(context) => self.command(context, command, limit).await,
                None => self.choose_context(command, limit).await,
            },
        }
    }

    /// Runs the `monitor` action of an OCF resource. The exit of any other server is seen without a check.
    async fn monitor(&mut self, limit: Duration) -> Result<(), Failure> {
        let Some(action) = ocf::action(&self.host.order.server, &self.host.spec, "monitor", limit) else {
            return Ok(());
        };
        let output = self.server.call::<ExecOutput>(Call::Exec(Exec { is_check: true, ..action })).await;
        let output = output.map_err(|error| format!("OCF monitor: {error}"))?;
        self.failed_permanently = output.exit.is_some_and(ocf::is_permanent);
        match output.exit {
            Some(exit) if ocf::is_running(exit) => Ok(()),
            Some(exit) => Err(output.explain(ocf::describe("monitor", exit))),
            None => output.require_success("OCF monitor"),
        }
    }

    /// Runs a command in the server's context. Until it has passed there once, a failure is repeated on the host, where
    /// the baseline release ran it.
    async fn choose_context(&mut self, argv: &[String], limit: Duration) -> Result<(), Failure> {
        let Err(reason) = self.command(CheckContext::Server, argv, limit).await else {
            self.context = Some(CheckContext::Server);
            return Ok(());
        };
        self.command(CheckContext::Host, argv, limit)
            .await
            .map_err(|on_host| if self.host_passes > 0 { on_host } else { reason })?;
        self.host_passes += 1;
        // The first time, the server may have become ready between the two.
        if self.host_passes == 2 {
            warn!(server = self.host.order.server, "the health check passes only on the host; set `check.context`");
        }
        Ok(())
    }

    async fn command(&self, context: CheckContext, argv: &[String], limit: Duration) -> Result<(), Failure> {
        let program = argv.first().map(|_| program_name(argv)).ok_or("the command is empty")?;
        within(limit, async {
            if context == CheckContext::Server {
                let command = Exec { is_check: true, ..Exec::new(argv.to_vec(), limit) };
                match self.server.call::<ExecOutput>(Call::Exec(command)).await {
                    Ok(output) => return output.require_success(&program),
                    Err(CallError::Failed(reason)) => return Err(reason.into()),
                    // The baseline release started the server.
                    Err(CallError::NoListener) => {}
                }
            }
            run_on_host(argv, &self.host, self.pid).await.map_err(Failure::from)
        })
        .await
    }
}

async fn within<E: Into<Failure>>(limit: Duration, check: impl Future<Output = Result<(), E>>) -> Result<(), Failure> {
    let timed_out = |_| format!("health check timed out after {} ms", limit.as_millis());
    tokio::time::timeout(limit, check).await.map_err(timed_out)?.map_err(Into::into)
}

/// How much of a response's body is read and discarded, and for how long. It may be an endless stream.
const BODY_BYTES_MAX: u64 = 4 << 20;
const BODY_READ_WITHIN: Duration = Duration::from_secs(10);

async fn get(url: &str) -> Result<(), String> {
    let HttpTarget { host, address, path } = HttpTarget::parse(url)?;
    let mut stream = TcpStream::connect(address).await.map_err(|e| format!("connect: {e}"))?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: leaseward\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(|e| format!("send: {e}"))?;

    let mut response = Vec::new();
    while !response.contains(&b'\n') && response.len() < STATUS_LINE_BYTES_MAX {
        if stream.read_buf(&mut response).await.map_err(|e| format!("read: {e}"))? == 0 {
            break;
        }
    }

    // Closing now would reset the connection, which servers log as an error. A slow body must not delay the result.
    drop(leaseward_os::spawn(async move {
        let (mut body, mut sink) = (stream.take(BODY_BYTES_MAX), tokio::io::sink());
        tokio::time::timeout(BODY_READ_WITHIN, tokio::io::copy(&mut body, &mut sink)).await.ok();
    }));

    let line = String::from_utf8_lossy(response.split(|byte| *byte == b'\n').next().unwrap_or_default());
    match status(&line) {
        Some(200..=399) => Ok(()),
        Some(other) => Err(format!("HTTP status {other}")),
        None => Err("the response is not HTTP".to_owned()),
    }
}

pub(crate) fn status(line: &str) -> Option<u16> {
    line.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.trim().parse().ok()
}

/// Kills a check's process group when the check ends or is cancelled.
struct Group(Option<u32>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            kill_group(leader);
        }
    }
}

async fn run_on_host(command: &[String], host: &Arc<HostContext>, pid: u32) -> Result<(), String> {
    let program = command.first().map(|_| program_name(command)).ok_or("the command is empty")?;
    let Ok(permit) = Arc::clone(&host.spawn_permits).try_acquire_owned() else {
        return Err(format!("{program}: earlier checks are blocked on the executable or on {}", host.directory()));
    };

    let (argv, host) = (command.to_vec(), Arc::clone(host));
    let spawned = spawn(permit, move || {
        let login = host.login().map_err(io::Error::other)?;
        let mut command = Command::from(clean_command(&argv, login)?);
        command.env("LEASEWARD_PID", pid.to_string()).stdout(Stdio::null()).stderr(Stdio::null());
        kernel::set_session_leader(&mut command, None, login.credentials.clone(), host.directory())?;
        Ok(command)
    });

    let mut child = spawned.await.map_err(|e| format!("run {program}: {e}"))?;
    let group = Group(child.id());
    let ended = child.wait().await;
    drop(group);
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{program}: {status}")),
        Err(error) => Err(format!("{program}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn http_check_passes_before_the_body_and_lets_the_server_send_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let answer = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
            stream
        };
        let (checked, mut stream) = tokio::join!(get(&url), answer);
        assert_eq!(checked, Ok(()));
        // A closed socket would answer the first write with a reset, which fails the next.
        for _ in 0..10 {
            stream.write_all(b"body").await.unwrap();
        }
    }

    #[test]
    fn status_lines_are_parsed() {
        assert_eq!(status("HTTP/1.1 204 No Content\r"), Some(204));
        assert_eq!(status("HTTP/1.0 503\r"), Some(503));
        assert_eq!(status("SSH-2.0-OpenSSH"), None);
    }
}
