//! A service, and a model of its commands. The real service agent decides when they run.

use std::sync::Arc;

use leaseward::{FencingToken, ServerName};
use leaseward_core::internal::{HostCommand, HostPhase, ServiceHost, ServiceHosts};
use leaseward_machine::ExecFailure;
use leaseward_state::Command;
use leaseward_state::service::{MigrationPolicy, ServiceAction, ServiceSpec};

use super::{name, pause};
use crate::checker::Checker;
use crate::host::Host;

pub(crate) const SERVICE: &str = "role";

pub(crate) fn spec(candidates: Vec<ServerName>) -> ServiceSpec {
    ServiceSpec {
        candidates,
        policy: MigrationPolicy::ExactlyOnce,
        activate: vec!["activate".into()],
        activate_timeout_ms: 1_000,
        deactivate: vec!["deactivate".into()],
        deactivate_timeout_ms: 1_000,
        environment: [].into(),
        check: None,
    }
}

pub(crate) fn define(candidates: Vec<ServerName>) -> Command {
    ServiceAction::Put { spec: spec(candidates), if_version: None }.on(&name(SERVICE))
}

pub(crate) fn move_to(server: &str) -> Command {
    ServiceAction::Move { to: name(server) }.on(&name(SERVICE))
}

/// The modelled servers of one machine. None restarts in place, so each has one start attempt.
pub(crate) struct Instances {
    pub(crate) host: Arc<Host>,
    pub(crate) checker: Checker,
}

impl Instances {
    pub(super) fn find(&self, at: &ServiceHost) -> Option<u64> {
        let mut found = self.checker.instances_on(self.host.id(), self.host.now()).into_iter();
        found.find(|(_, it)| it.executes && it.server == at.server && it.token == at.token).map(|(number, _)| number)
    }
}

impl ServiceHosts for Instances {
    async fn phase(&self, at: &ServiceHost, _: Option<u32>) -> HostPhase {
        self.find(at).map_or(HostPhase::Unavailable, |_| HostPhase::Running(0))
    }

    /// The service is active from the start of `activate` to the end of `deactivate`.
    async fn run_command(&self, at: &ServiceHost, _: u32, command: HostCommand<'_>) -> Result<Vec<u8>, ExecFailure> {
        let instance = self.find(at).ok_or_else(|| ExecFailure::NotStarted("the server has exited".into()))?;
        let token = FencingToken(command.env["LEASEWARD_TOKEN"].parse().expect("a token"));
        self.host.log(&format!("runs {} in {} under {token}", command.argv.join(" "), at.server));
        let activates = command.argv == ["activate"];
        if activates {
            self.checker.activate(self.host.now(), instance, token);
        }
        pause(10, 150).await;
        if activates || self.checker.deactivate(instance) {
            Ok(Vec::new())
        } else {
            Err(ExecFailure::Failed("it is stuck".into()))
        }
    }
}
