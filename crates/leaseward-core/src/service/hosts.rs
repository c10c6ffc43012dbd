//! Runs the commands of services inside a machine's servers. The simulation replaces the supervisor here.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{Exec, ExecFailure, Supervisor};
use leaseward_state::{FencingToken, ServerName};
use tokio_util::sync::CancellationToken;

/// A server on this machine.
#[derive(Debug)]
#[non_exhaustive]
pub struct ServiceHost {
    /// The server's name.
    pub server: ServerName,
    /// The fencing token of the server's instance on this machine.
    pub token: FencingToken,
}

/// A host, as the supervisor sees it.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HostPhase {
    /// This start attempt can run commands.
    Running(u32),
    /// The claimed start attempt is proven dead.
    Exited(u32),
    /// The host is starting or stopping, or is not here.
    Unavailable,
}

/// One of a service's commands.
#[derive(Debug)]
#[non_exhaustive]
pub struct HostCommand<'a> {
    /// The program and its arguments.
    pub argv: &'a [String],
    /// How long the command may run.
    pub timeout: Duration,
    /// Whether it only inspects the host: the health check, or `position`.
    pub is_check: bool,
    /// The variables that are added to the host's.
    pub env: BTreeMap<String, String>,
    /// Kills the command. The call returns once the command has exited.
    pub cancel: CancellationToken,
}

/// The servers of one machine, as hosts of services.
pub trait ServiceHosts: Send + Sync + 'static {
    /// Returns the phase of a host. `claim` is the start attempt that was claimed, if any.
    fn phase(&self, at: &ServiceHost, claim: Option<u32>) -> impl Future<Output = HostPhase> + Send;

    /// Runs a command in one start attempt of the host, and returns its standard output. Dropping the future kills it.
    fn run_command(
        &self,
        at: &ServiceHost,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> impl Future<Output = Result<Vec<u8>, ExecFailure>> + Send;
}

impl ServiceHosts for Supervisor {
    async fn phase(&self, at: &ServiceHost, claim: Option<u32>) -> HostPhase {
        let servers = self.status().await.unwrap_or_default();
        let Some(host) = servers.iter().find(|host| host.server == at.server && host.token == at.token) else {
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
        at: &ServiceHost,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> Result<Vec<u8>, ExecFailure> {
        let exec = Exec::new(command.argv.to_vec(), command.timeout).env(command.env);
        let exec = if command.is_check { exec.health_check() } else { exec };
        self.output_in_attempt(&at.server, at.token, attempt, exec, command.cancel.cancelled()).await
    }
}
