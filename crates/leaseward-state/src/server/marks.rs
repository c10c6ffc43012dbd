//! What is known of a server beyond its released record, and the commands that record it.

use serde::{Deserialize, Serialize};

use super::{FloatingAddress, ServerStatus};
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::failure::Failure;
use crate::feature::{ADDRESS_CHANGES, CRASH_LOOPS, HELD_MOUNTS, PROBLEMS, PROOFS, RETRIES, SHARED_HOSTS};
use crate::name::{MachineName, ServerName};
use crate::session::BootId;
use crate::token::{FencingToken, SessionId, Term};

document! {
    pub(crate) struct ServerMarks {
        /// While the server is unhealthy for this reason, it has missed fewer checks than its spec allows.
        pub(super) tolerated_miss: Option<Failure> = since PROBLEMS,
        /// Whether a prune stopped it, and no operator has started or stopped it since.
        pub(super) is_pruned: bool = since PROBLEMS,
        /// Whether an operator has suspended its latest instance, or stopped its unit. It was then not serving anyway.
        pub(super) is_idle: bool = since SHARED_HOSTS,
        /// Whether its latest instance has stopped only because its machine gave up or lost the lease.
        pub(super) is_interrupted: bool = since SHARED_HOSTS,
        /// The first token since which only its latest machine has had it. Recorded only for a server with mounts.
        pub(super) arrived: Option<FencingToken> = since HELD_MOUNTS,
        /// Whether its latest instance may still have a disk or a resource that only an earlier spec names.
        pub(super) has_old_survivor: bool = since PROOFS,
        /// What its latest instance is stuck on since it lost the lease, with the boot of the machine.
        pub(super) stuck: Option<(BootId, ServerStatus)> = since PROOFS,
        /// Why the fence hook last failed against its latest instance.
        pub(super) fence_error: Option<Failure> = since PROOFS,
        /// Set once its latest instance changes addresses in place: those that it may have yet to claim or to release.
        pub(super) unconfirmed_addresses: Option<Vec<FloatingAddress>> = since ADDRESS_CHANGES,
        /// The runs of its latest ended instances, as long as each of those instances ended by a failure.
        pub(super) failed_runs: u32 = since CRASH_LOOPS,
    }
}

/// A change to a server's marks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerCommand {
    /// Precedes the report of a failed check that is not the last one allowed.
    TolerateMiss {
        /// The server's machine.
        machine: MachineName,
        /// The server.
        server: ServerName,
        /// The reason in that report.
        why: Failure,
    },
    /// Stops a server for a prune. An `apply` that has its spec starts it again.
    StopForRemoval(ServerName),
    /// Precedes the report of an exit that was caused by the lease's deadline.
    ExplainExit {
        /// The server's machine.
        machine: MachineName,
        /// The server.
        server: ServerName,
        /// The token of the instance.
        token: FencingToken,
    },
    /// Reports a server as failed, although it is still retried.
    DeclareFailed {
        /// The server.
        server: ServerName,
        /// Its last token, as the leader saw it.
        token: FencingToken,
        /// The reason.
        why: Failure,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Ends the failed state of a server that has no failure limit.
    Recover {
        /// The server.
        server: ServerName,
        /// Its last token, as the leader saw it.
        token: FencingToken,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// `Reply::token` reads the latest token whose instance may use the mounts.
    HoldMounts(HeldMounts),
    /// As [`Self::HoldMounts`], for a volume that stays active under another server's mount.
    HoldVolume(HeldMounts),
    /// Asks a server's candidates for fresh reports on its disks.
    CheckDisks {
        /// The server.
        server: ServerName,
        /// The machine on which it is to start.
        machine: MachineName,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Records that the fence hook has failed against a lost instance.
    FenceFailed {
        /// The server.
        server: ServerName,
        /// The token of the instance.
        token: FencingToken,
        /// The reason, with the end of the hook's output.
        why: Failure,
        /// The term of the leader that ran the hook.
        term: Term,
    },
    /// Reports that a running instance holds no address beyond those of a version of its spec.
    ConfirmAddresses {
        /// The server's machine.
        machine: MachineName,
        /// The server.
        server: ServerName,
        /// The token of the instance.
        token: FencingToken,
        /// The version of the spec.
        version: u64,
        /// The addresses of that version that the instance lacks.
        unclaimed: Vec<FloatingAddress>,
    },
}

/// An agent's report that an instance is dead and torn down, except for mounts that it cannot release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldMounts {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// The server.
    pub server: ServerName,
    /// The token of the instance.
    pub token: FencingToken,
    /// Why the mounts cannot be released.
    pub why: Failure,
    /// Set if the instance ended by a failure.
    pub failure: Option<Failure>,
}

impl Document for ServerCommand {
    fn level(&self) -> u32 {
        match self {
            Self::TolerateMiss { .. } | Self::StopForRemoval(_) => PROBLEMS,
            Self::ExplainExit { .. } => SHARED_HOSTS,
            Self::DeclareFailed { .. } | Self::Recover { .. } => RETRIES,
            Self::HoldMounts(_) => HELD_MOUNTS,
            Self::HoldVolume(_) | Self::CheckDisks { .. } => crate::feature::PROOFS,
            Self::FenceFailed { .. } => PROOFS,
            Self::ConfirmAddresses { .. } => ADDRESS_CHANGES,
        }
    }
}

impl ServerCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::TolerateMiss { machine, .. } => Proposer::Agent(Some(machine)).command("report_miss"),
            Self::ExplainExit { machine, .. } => Proposer::Agent(Some(machine)).command("explain_exit"),
            Self::HoldMounts(report) | Self::HoldVolume(report) => {
                Proposer::Agent(Some(&report.machine)).command("hold_mounts")
            }
            Self::ConfirmAddresses { machine, .. } => Proposer::Agent(Some(machine)).command("confirm_addresses"),
            Self::CheckDisks { term, .. } => Proposer::Leader(*term).command("check_disks"),
            Self::DeclareFailed { term, .. } => Proposer::Leader(*term).command("declare_failed"),
            Self::Recover { term, .. } => Proposer::Leader(*term).command("recover_server"),
            Self::FenceFailed { term, .. } => Proposer::Leader(*term).command("fence_failed"),
            Self::StopForRemoval(server) => {
                Proposer::Operator.command("stop_for_removal").on("server", server.as_str()).in_transactions()
            }
        }
    }
}
