//! The API's request and response types, which the CLI also prints.
//!
//! Invariants:
//! - Keys are snake_case.
//! - Fencing tokens, revisions and session IDs are strings, because JavaScript loses precision above 2^53.
//! - Durations are strings (`"3s"`), and times are RFC 3339 in UTC.
//! - Clients ignore unknown fields. The server rejects them.
//!
//! The OpenAPI document describes every field.

mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
mod event;
mod explain;
mod fence;
mod history;
mod lease;
mod leasing;
pub(crate) mod machine;
pub mod number;
mod operation;
mod outcome;
pub(crate) mod policy;
pub(crate) mod policy_file;
pub(crate) mod problem;
pub(crate) mod sign_in;
mod text;
mod tls;
pub mod toml_file;
mod transaction;

pub use access::{CreateToken, Identity, RevokeToken, Token, TokenDetails, TokenList};
pub use backup::{BackupSurvey, NodeBackups, ScheduledBackup};
pub use cluster::{ClusterProblem, ClusterStatus, Count, Health, Node, NodeList, NodeRole, ReplaceNode, Transfer};
pub use event::{Compacted, EventList, EventRecord, Snapshot};
pub use explain::{Explanation, Fact, Hint};
pub use fence::Fence;
pub use history::{History, Incident, IncidentOutcome, Phase, Predicted, Prediction, Timeline, TimelineList};
pub use lease::{
    AcquireLease, HeldLease, KeepAlive, Lease, LeaseList, LeaseState, OpenSession, Renew, RenewOne, Renewed,
    RenewedOne, Revoke, Session, SessionList, SessionOwner, Waiter,
};
pub use leasing::{DatabaseProblem, Leasing, NodeStats, StatusReport};
pub use machine::{ActiveCordon, ConfirmDead, Cordon, DrainMachine, LabelMachine, LabelReport, Machine, MachineList};
pub use operation::{Operation, OperationList, OperationPhase, OperationStep, OperationWait};
pub use outcome::ActionOutcome;
pub use policy::{BeginPause, KeyPolicy, LeasePolicy, Pause, Policy};
pub use policy_file::PolicyFile;
pub use problem::{Problem, ProblemBody, Reason};
pub use sign_in::{ConsoleLink, ConsoleSignIn, CreateConsoleLink};
pub use text::{BadDuration, Duration, StringU64, Time};
pub use tls::{
    CaRecord, CertificateRecord, CreateJoinToken, InitCa, JoinToken, JoinTokenList, OwnCa, RenewCertificates,
    RequireTls, RevokeCertificate, RotateCa, TlsStatus,
};
pub use transaction::{Change, Condition, Outcome, Transaction, TransactionResult};

pub use crate::apply::model::{ApplyPlan, ApplyProgress, ApplySpecs, CompareSpecs, SpecChange, SpecComparison};
pub use crate::config::model::rollout::{PinView, Resync, RolloutCommand, RolloutView, SteerRollout, Unpin};
pub use crate::config::model::{
    AdoptFiles, BlobName, ChangeFiles, ConfigDiff, ConfigSet, ConfigSetList, ConfigVersion, ConfigVersionList,
    FileChange, FileDiff, FileDiffKind, FileEntry, FileKind, ManifestListing, MemberSync, MemberSyncList, MissingBlobs,
    ProgramSync, Publish, PublishSize, Rollback, RolledBackVersion, RunningStep, SyncPhase, entries,
};
pub use crate::config::routes::directory::MemberDirectory;
pub use crate::config::routes::member_files::MemberFiles;
pub use crate::config::spec::{DrainMode, DriftMode, LayoutMode, RolloutFile, SetHookFile, SetPolicy};
pub use crate::kv::model::{
    Base64, KvBatch, KvFinish, KvImport, KvImportedKey, KvImportedLease, KvKey, KvKeyList, KvPut, KvQuota, KvStatus,
    KvWritten,
};
pub use crate::notify::model::{Receiver, ReceiverList, ReceiverTest};
pub use crate::notify::spec::{NotificationFormat, ReceiverFile};
pub use crate::server::model::{
    ExecCommand, ExecResult, FailoverTarget, Server, ServerFailure, ServerHealth, ServerList, ServerOutput,
    ServerPhase, Wanted,
};
pub use crate::server::spec::resources::{AnnounceFile, HookFile, LimitsFile, MountFile, VipFile};
pub use crate::server::spec::routes::RouteFile;
pub use crate::server::spec::{CheckFile, CheckKind, ManagerFile, RestartFile, ServerFile};
pub use crate::service::model::{ReplicaPhase, Service, ServiceFailure, ServiceList, ServicePhase, ServiceReplica};
pub use crate::service::spec::{ServiceCheckFile, ServiceFile, ServicePolicy};
pub use crate::timer::model::{RequestedRun, StoppedRun, Timer, TimerAttempt, TimerHistory, TimerList, TimerOutput};
pub use crate::timer::spec::{MisfirePolicy, TimerFile};
