//! Runs the commands of services inside a machine's servers. The simulation replaces the supervisor here.

use std::time::Duration;

use leaseward_node::supervisor::Phase;
use leaseward_node::{Exec, ExecFailure, Supervisor};
use leaseward_state::ServiceName;
use leaseward_state::service::Activation;

/// The host of an activation, as the supervisor sees it.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HostPhase {
    /// This start attempt can run commands.
    Running(u32),
    /// The claimed start attempt is proven dead.
    Exited(u32),
    /// It is starting or stopping, or is not here.
    Unavailable,
}

/// One of a service's commands.
#[derive(Debug)]
#[non_exhaustive]
pub struct HostCommand<'a> {
    /// The program and its arguments.
    pub argv: &'a [String],
    /// Its time limit.
    pub timeout: Duration,
    /// Whether it is the health check.
    pub is_check: bool,
}

/// The servers of one machine, as hosts of services.
pub trait ServiceHosts: Send + Sync + 'static {
    /// Returns the phase of an activation's host. `claim` is the start attempt that was claimed, if any.
    fn phase(&self, at: &Activation, claim: Option<u32>) -> impl Future<Output = HostPhase> + Send;

    /// Runs a command in one start attempt of the host. Dropping the future kills the command.
    fn run_command(
        &self,
        service: &ServiceName,
        at: &Activation,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> impl Future<Output = Result<(), ExecFailure>> + Send;
}

impl ServiceHosts for Supervisor {
    async fn phase(&self, at: &Activation, claim: Option<u32>) -> HostPhase {
        let servers = self.status().await.unwrap_or_default();
        let Some(host) = servers.iter().find(|it| it.server == at.server && it.token == at.server_token) else {
            return HostPhase::Unavailable;
        };
        match (claim, host.phase) {
            (Some(claim), Phase::Waiting | Phase::Over) => HostPhase::Exited(claim),
            (Some(claim), _) if host.attempt > claim => HostPhase::Exited(claim),
            // An adopted server is starting until it passes its next check.
            (Some(claim), Phase::Starting | Phase::Ready) => HostPhase::Running(claim),
            (None, Phase::Ready) => HostPhase::Running(host.attempt),
            _ => HostPhase::Unavailable,
        }
    }

    async fn run_command(
        &self,
        service: &ServiceName,
        at: &Activation,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> Result<(), ExecFailure> {
        let own = [
            ("LEASEWARD_SERVICE", service.to_string()),
            ("LEASEWARD_LEASE", service.lease().to_string()),
            ("LEASEWARD_TOKEN", at.token.to_string()),
            ("LEASEWARD_SERVER_TOKEN", at.server_token.to_string()),
        ];
        let exec = Exec::new(command.argv.to_vec(), command.timeout);
        let exec = if command.is_check { exec.health_check() } else { exec };
        let exec = exec.env(at.spec.environment.clone()).env(own.map(|(key, it)| (key.to_owned(), it)).into());
        self.exec_in_attempt(&at.server, at.server_token, attempt, exec).await
    }
}
