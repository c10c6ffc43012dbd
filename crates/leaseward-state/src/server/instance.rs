//! Per-machine servers: the record of each instance, and the leader's commands.
//!
//! A per-machine server `NAME` holds a spec, and is never assigned. Its instances are ordinary servers `NAME.MACHINE`.
//!
//! Invariant: the servers whose names begin with `NAME.` are exactly the instances of `NAME`.

mod query;

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::REPLICAS;
use crate::name::{BadName, MachineName, ServerName};
use crate::token::{FencingToken, Revision, Term};

document! {
    /// Where an instance is in a drain or a rolling update.
    pub struct InstanceStatus {
        /// Whether the leader stopped it, and starts it again when its machine returns to service.
        pub is_parked: bool = since REPLICAS,
        /// Whether it is queued in a rolling update.
        pub is_outdated: bool = since REPLICAS,
        /// The token of the run that is stopping for the update.
        pub replaces: Option<FencingToken> = since REPLICAS,
        /// Whether a rolling update that is still unfinished has updated it.
        pub is_on_trial: bool = since REPLICAS,
        /// Whether it failed on trial, which halts the update.
        pub has_failed: bool = since REPLICAS,
        /// The entry that requested a rolling restart, until that has finished.
        pub restart: Option<Revision> = since REPLICAS,
    }
}

/// One instance of a per-machine server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// The per-machine server.
    pub of: ServerName,
    /// The only machine on which it runs.
    pub machine: MachineName,
    /// The part that changes. Add new fields there.
    pub status: InstanceStatus,
}

impl Document for Instance {
    fn level(&self) -> u32 {
        self.status.level().max(REPLICAS)
    }
}

/// A step that the leader takes for a per-machine server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstanceAction {
    /// Creates instances on these machines. One entry creates all, so that a service never chooses among a few of them.
    Create(Vec<MachineName>),
    /// Restarts an instance with the current spec.
    Update(ServerName),
    /// Ends a rolling update. The instances that are not running get the spec too.
    Finish,
    /// Stops an instance.
    Park(ServerName),
    /// Starts a parked instance.
    Unpark(ServerName),
    /// Deletes an instance that is not running.
    Remove(ServerName),
}

/// The command for an [`InstanceAction`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceCommand {
    /// The per-machine server.
    pub server: ServerName,
    /// The step.
    pub action: InstanceAction,
    /// The revision of the state from which the leader decided it.
    pub seen: Revision,
    /// The term of that leader.
    pub term: Term,
}

impl Document for InstanceCommand {
    fn level(&self) -> u32 {
        REPLICAS
    }
}

impl InstanceCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Leader(self.term).command("step_instances")
    }
}

/// Returns the name of a per-machine server's instance on a machine.
///
/// # Errors
/// The two names together are too long.
pub fn instance_name(server: &ServerName, machine: &MachineName) -> Result<ServerName, BadName> {
    ServerName::new(format!("{server}.{machine}"))
}

/// Returns whether `name` begins with `prefix` and a dot.
pub(super) fn is_below(name: &ServerName, prefix: &ServerName) -> bool {
    name.as_str().strip_prefix(prefix.as_str()).is_some_and(|rest| rest.starts_with('.'))
}
