//! The API's request and response types, which the CLI also prints.
//!
//! Invariants:
//! - Keys are snake_case.
//! - Fencing tokens, revisions and session IDs are strings, because JavaScript loses precision above 2^53.
//! - Durations are strings (`"3s"`), and times are RFC 3339 in UTC.
//! - Clients ignore unknown fields. The server rejects them.
//!
//! Building these objects from the replicated state is out of scope for this module.

mod access;
mod added_keys;
mod cluster;
mod config;
mod event;
mod explain;
mod history;
mod lease;
mod leasing;
mod machine;
#[doc(hidden)]
pub mod number;
mod operation;
mod policy;
mod problem;
mod resources;
mod server;
mod server_action;
mod server_file;
mod server_options;
mod server_spec;
mod service;
mod set_policy;
mod text;
mod timer;
mod tls;
#[doc(hidden)]
pub mod toml_file;
mod transaction;

pub use access::{CreateToken, Identity, RevokeToken, Token, TokenList};
pub use cluster::{ClusterStatus, Count, Health, Node, NodeList, NodeRole, ReplaceNode, Transfer};
pub(crate) use config::entry;
pub use config::{
    AdoptFiles, BlobName, ChangeFiles, ConfigDiff, ConfigSet, ConfigSetList, ConfigVersion, ConfigVersionList,
    FileChange, FileDiff, FileDiffKind, FileEntry, FileKind, ManifestListing, MemberSync, MemberSyncList, MissingBlobs,
    ProgramSync, Publish, PublishSize, Rollback, RunningStep, SyncPhase, TakenBack, entries,
};
pub use event::{Compacted, EventList, EventRecord, Snapshot};
pub use explain::{Explanation, Fact, Hint};
pub use history::{History, Incident, IncidentOutcome, Phase, Predicted, Prediction, Timeline, TimelineList};
pub use lease::{
    AcquireLease, HeldLease, KeepAlive, Lease, LeaseList, LeaseState, OpenSession, Renew, RenewOne, Renewed,
    RenewedOne, Revoke, Session, SessionList, SessionOwner, Waiter,
};
pub use leasing::{DatabaseProblem, Leasing, NodeStats, StatusReport};
pub use machine::{ConfirmDead, Cordon, CordonShown, LabelMachine, LabelReport, Machine, MachineList};
pub use operation::{Operation, OperationList, OperationPhase, OperationStep, OperationWait};
pub use policy::{BeginPause, LeasePolicy, Pause, Policy};
pub use problem::Problem;
pub use resources::{AnnounceFile, HookFile, LimitsFile, MountFile, VipFile};
pub use server::{Heir, Server, ServerFailure, ServerHealth, ServerList, ServerOutput, ServerPhase, Wanted};
pub use server_action::{ExecCommand, ExecResult};
pub use server_file::{CheckFile, CheckKind, Fence, ManagerFile, RestartFile, ServerFile};
pub use service::{Service, ServiceCheckFile, ServiceFailure, ServiceFile, ServiceList, ServicePhase, ServicePolicy};
pub use set_policy::{
    DrainWord, DriftWord, LayoutWord, PinView, Resync, RolloutFile, RolloutView, SetHookFile, SetPolicy, SteerRollout,
    SteerWord, Unpin,
};
pub use text::{BadDuration, Duration, Time, Wide};
pub use timer::{MisfirePolicy, RequestedRun, Timer, TimerAttempt, TimerFile, TimerHistory, TimerList};
pub use tls::{
    CertificateRecord, CreateJoinToken, InitCa, JoinToken, JoinTokenList, OwnCa, RenewCertificates, RequireTls,
    RevokeCertificate, RotateCa, TlsStatus,
};
pub use transaction::{Change, Condition, Outcome, Transaction, TransactionResult};
