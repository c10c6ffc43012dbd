//! Queries to a machine's agent, and their results.

use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::format::StoredIgnore;
use leaseward_state::server::{Exit, Mount};
use leaseward_state::{FencingToken, Revision, ServerName, SetName};
use serde::{Deserialize, Serialize};

/// A pending query to a machine's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentQuery {
    /// The query ID, which the result must carry.
    pub id: u128,
    /// The requested information.
    pub about: AgentQueryKind,
}

/// Information that only a machine's agent can provide.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentQueryKind {
    /// Requests a server's logs.
    Printed {
        /// The server whose logs are requested.
        server: ServerName,
        /// How many lines to return, counted from the end.
        lines: u32,
    },
    /// Requests a manifest of the files in a config set's directory.
    Tree {
        /// The config set whose directory is scanned.
        set: SetName,
        /// The patterns of paths to exclude, and the rule for links.
        ignore: StoredIgnore,
        /// Restricts the manifest to these paths, for a directory that also holds unrelated files.
        only: Option<Vec<String>>,
        /// Whether to include extended attributes.
        xattrs: bool,
    },
    /// Requests chunks of the last [`AgentQueryKind::Tree`] result: as many of the first ones as fit in one response.
    Pieces {
        /// The config set that was scanned.
        set: SetName,
        /// The digests of the chunks.
        digests: Vec<Digest>,
    },
    /// Starts an action, or polls for its result. Only for an agent that responded to [`AgentQueryKind::identify`].
    Act(Box<ActionRequest>),
    /// Requests the path of a set's directory, as one line.
    Directory(SetName),
    /// Requests an [`AgentQueryResult::Unit`] for a systemd unit.
    Unit(String),
    /// Requests an [`AgentQueryResult::UnitSetup`].
    UnitSetup {
        /// A systemd unit.
        unit: String,
        /// The mounts of its server.
        mounts: Vec<Mount>,
    },
    /// Requests one line for each of these mount points that would stay busy after the machine's servers have stopped.
    ///
    BusyMounts(Vec<String>),
    /// Requests the octal mode of a set's directory as one line, or no line if every user may enter it. Only for an
    /// agent whose [`AgentQueryKind::level`] is at least 30.
    PrivateMode(SetName),
    /// As [`Self::Printed`], for the jobs of a timer. Only for an agent whose [`AgentQueryKind::level`] is at least 31.
    TimerLogs {
        /// The timer whose logs are requested.
        timer: leaseward_state::TimerName,
        /// How many lines to return, counted from the end.
        lines: u32,
    },
}

impl AgentQueryKind {
    /// Returns the query for the ID of the agent's process, which comes back as one line.
    ///
    /// It has the form of a request for no chunks, so an agent that cannot decode actions still responds, with another
    /// kind of result.
    #[must_use]
    pub fn identify() -> Self {
        Self::Pieces { set: SetName::new("agent-id").expect("the name is valid"), digests: Vec::new() }
    }

    /// Returns the query for the feature level that the agent can read, which comes back as one line. As with
    /// [`Self::identify`], an agent below level 29 responds with another kind of result.
    #[must_use]
    pub fn level() -> Self {
        Self::Pieces { set: SetName::new("agent-level").expect("the name is valid"), digests: Vec::new() }
    }
}

/// An operator's action on one instance of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionRequest {
    /// The log entry that authorized the action. Requests with the same ID share one run.
    pub id: Revision,
    /// The only agent process that may start the action.
    pub agent: String,
    /// False if another agent process may already have started it.
    pub may_start: bool,
    /// The server that the instance belongs to.
    pub server: ServerName,
    /// The fencing token of the instance.
    pub token: FencingToken,
    /// What to do.
    pub action: ServerAction,
}

/// What an [`ActionRequest`] does. Sent by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerAction {
    /// Runs a command in the server's context.
    Exec {
        /// The program and its arguments.
        argv: Vec<String>,
        /// The command is killed after this many milliseconds.
        timeout_ms: u64,
    },
    /// Reloads the server as its spec says.
    Reload {
        /// A reload command is killed after this many milliseconds.
        timeout_ms: u64,
    },
    /// Freezes a paused server.
    Suspend,
    /// Continues a frozen server.
    Resume,
    /// Holds back a graceful stop, because [`ServerAction::Kill`] follows.
    AnnounceKill,
    /// Kills a server whose stop is committed.
    Kill,
}

impl ServerAction {
    /// Returns the action's name for logs. It omits arguments, which may be secret.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Exec { .. } => "exec",
            Self::Reload { .. } => "reload",
            Self::Suspend => "suspend",
            Self::Resume => "resume",
            Self::AnnounceKill => "announce_kill",
            Self::Kill => "kill",
        }
    }
}

/// An agent's result for a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentQueryResult {
    /// The last lines, oldest first.
    Lines(Vec<String>),
    /// The machine has no data for the server or set.
    NotHere,
    /// The query failed.
    Failed {
        /// The stable code of the reason.
        code: String,
        /// Why the query failed, for people to read.
        why: String,
    },
    /// The encoded manifest of the directory.
    Tree(SharedBytes),
    /// Blobs in their stored form.
    Pieces(Vec<(Digest, SharedBytes)>),
    /// The action is still running.
    Pending,
    /// The action succeeded.
    Done,
    /// The command of [`ServerAction::Exec`] has ended.
    Output {
        /// How it ended; `None` if it timed out.
        exit: Option<Exit>,
        /// The end of its standard output.
        stdout: SharedBytes,
        /// The end of its standard error.
        stderr: SharedBytes,
        /// Whether earlier output was discarded.
        truncated: bool,
    },
    /// What the machine knows of a systemd unit.
    Unit {
        /// Why it cannot run there, with the fix.
        fault: Option<String>,
        /// Whether it runs there without the lease.
        is_stray: bool,
        /// The daemon to which it hands its work, outside the fence.
        delegate: Option<String>,
    },
    /// What systemd would do around a unit on the machine. Each text ends with its fix.
    UnitSetup {
        /// What the guard cannot make safe.
        hazards: Vec<String>,
        /// What may be intended, but can run without the lease.
        warnings: Vec<String>,
        /// The unit's start and stop timeouts in milliseconds, if it is installed.
        timeouts_ms: Option<(u64, u64)>,
    },
}
