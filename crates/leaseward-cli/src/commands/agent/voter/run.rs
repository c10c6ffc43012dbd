//! One run of the daemon's voter, from opening its data directory to the end of its threads.

use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::Voter;
use leaseward_etcd as etcd;
use leaseward_http::Api;
use leaseward_os::TaskSet;
use leaseward_raft::storage::sled_store::SledStore;
use leaseward_raft::{Replica, Start, StartOptions};
use leaseward_state::Code;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{Phase, Shared, has_identity};
use crate::commands::agent::founding;
use crate::commands::agent::ports::{Listeners, Ports};
use crate::output::diagnostic::Diagnostic;
use crate::output::queue;

pub(super) struct Run {
    pub(super) shared: Arc<Shared>,
    pub(super) ports: Arc<Ports>,
    pub(super) had_identity: bool,
}

impl Run {
    /// Starts the run on a thread of its own. The future completes when the data directory is free again.
    pub(super) fn start(self) -> impl Future {
        let ((alive, ended), shared) = (oneshot::channel::<()>(), Arc::clone(&self.shared));
        let body = move || {
            let run = std::panic::AssertUnwindSafe(|| self.on_own_runtimes());
            match std::panic::catch_unwind(run) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.fail(Diagnostic::new(Code::Io, format!("cannot start threads: {error}"))),
                Err(_) => self.fail(Diagnostic::new(Code::Internal, "the voter panicked")),
            }
            SledStore::close_unused(&self.shared.settings.node.data.join("state"));
            drop(alive);
        };
        if let Err(error) = std::thread::Builder::new().name("voter".into()).spawn(body) {
            shared.fail(Diagnostic::new(Code::Io, format!("cannot start threads: {error}")), false);
        }
        ended
    }

    fn on_own_runtimes(&self) -> std::io::Result<()> {
        let consensus =
            Builder::new_multi_thread().worker_threads(1).thread_name("leaseward-raft").enable_all().build()?;
        let mut general = Builder::new_multi_thread();
        if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
            general.worker_threads(general_threads(std::thread::available_parallelism().map_or(1, usize::from)));
        }
        let general = general.thread_name("leaseward-voter").enable_all().build()?;
        general.block_on(async {
            match self.shared.stop.run_until_cancelled(self.open(consensus.handle().clone())).await {
                Some(Ok(voter)) => self.serve(&voter).await,
                Some(Err(error)) => self.fail(error),
                None => {}
            }
        });
        Ok(())
    }

    fn fail(&self, error: Diagnostic) {
        use Code::{CorruptData, DatabaseUnavailable, DiskFull, Internal, Io, NodeFailed, Quarantined};
        let code = Code::parse(&error.code);
        let is_fault = matches!(
            code,
            Some(CorruptData | DatabaseUnavailable | DiskFull | Internal | Io | NodeFailed | Quarantined)
        );
        self.shared.fail(error, !is_fault);
    }

    async fn open(&self, consensus: Handle) -> Result<Voter, Diagnostic> {
        let Shared { settings, tls, .. } = &*self.shared;
        if self.had_identity && !has_identity(settings) {
            let message = format!(
                "{} has lost its identity; check its mount, or restart the agent",
                settings.node.data.display()
            );
            return Err(Diagnostic::new(Code::CorruptData, message));
        }

        let (mut replica, start) = settings.replica();
        // A database shows by itself that it has a cluster, and so does a certificate from a cluster's own CA.
        let is_enrolled = tls.credentials().is_some_and(|credentials| credentials.trust.current.is_some());
        let founds = matches!(start, Start::Bootstrap) && !has_identity(settings) && !is_enrolled;
        if founds && !self.ports.is_inherited && settings.leasing.database()?.is_none() {
            founding::check(settings, &self.ports.peer).await?;
        }

        leaseward_raft::Hosting::Daemon.record(&replica.data).ok();
        // The failure is logged when it is published.
        replica.fatal = Arc::new(|_| ());
        let options = StartOptions {
            tls: Some(tls.clone()),
            form_cluster: settings.cluster.bootstrap_expect.is_some(),
            listener: Some(Arc::clone(&self.ports.peer)),
            database: settings.leasing.database()?,
            certified_hosts: settings.certified_hosts(),
            consensus_runtime: Some(consensus),
            ..StartOptions::default()
        };
        let voter = Voter::start_with(replica, start, options, settings.storage.content_kept.0).await?;

        if let Some(trust) = settings.access.trust_local_users {
            voter.replica().trust_local_users(trust);
        }
        Ok(voter)
    }

    /// Serves until the voter fails or the daemon stops.
    async fn serve(&self, voter: &Voter) {
        let (Shared { settings, own_node, phase, stop, stopped, .. }, replica) = (&*self.shared, voter.replica());
        let failure = match self.serve_apis(voter) {
            Ok(_apis) => {
                info!(api = %settings.node.listen, peers = %settings.peer_listen(), node = replica.node(), "voter started");
                phase.send_replace(Phase::Running(replica.clone()));
                tokio::select! {
                    reason = replica.failed() => Some(Diagnostic::new(Code::NodeFailed, reason)),
                    () = stop.cancelled() => None,
                    () = own_node.offer(voter) => None,
                }
            }
            Err(error) => Some(Diagnostic::new(Code::Io, format!("cannot use the API's sockets: {error}"))),
        };

        // Published first, because a stalled disk can delay the stop.
        if let Some(error) = failure {
            self.fail(error);
        }
        voter.stop().await;
        if stop.is_cancelled() {
            stopped.cancel();
        }
    }

    fn serve_apis(&self, voter: &Voter) -> std::io::Result<TaskSet<()>> {
        let Listeners { api: listener, etcd: etcd_listener, local } = self.ports.listeners()?;
        let (replica, mut tasks) = (voter.replica().clone(), TaskSet::new());
        replica.registry().register(Box::new(queue::DROPPED.clone())).ok();
        tasks.spawn(warn_of_open_access(replica.clone()));
        tasks.spawn(self.shared.settings.backup_schedule().run(voter.content().clone()));

        let api = Api::new(replica.clone(), Arc::new(voter.content().clone()));
        if let Some(local) = local {
            let serve = leaseward_http::serve_local(local, api.clone(), rustix::process::geteuid().as_raw());
            tasks.spawn(async { drop(serve.await) });
        }
        tasks.spawn(async { drop(leaseward_http::serve(listener, api).await) });

        match etcd_listener.zip(self.shared.settings.etcd_endpoint()) {
            Some((listener, endpoint)) => {
                let endpoint = etcd::Endpoint { listen: listener.local_addr()?, ..endpoint };
                tasks.spawn(etcd::serve(replica, listener, endpoint, self.shared.draining.clone()))
            }
            None => tasks.spawn(etcd::withdraw_client_url(replica)),
        };
        Ok(tasks)
    }
}

/// Returns the size of the general runtime. A port runs its clients' requests on half of the threads. With one thread for
/// each of two or three processors, a busy port would wait for that one thread while a processor is idle.
fn general_threads(processors: usize) -> usize {
    if processors == 1 { 1 } else { processors.max(4) }
}

async fn warn_of_open_access(replica: Replica) {
    // Only a current state shows the age of the cluster, and whether it has tokens.
    while replica.read().await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    if let Some(warning) = leaseward_core::internal::problems::open_access_warning(&replica) {
        warn!("{warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_can_use_two_processors() {
        assert_eq!([1, 2, 3, 4, 16].map(general_threads), [1, 4, 4, 4, 16]);
    }
}
