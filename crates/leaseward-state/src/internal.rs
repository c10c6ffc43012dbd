//! Unstable: items that only Leaseward's other crates need. They may change in any release.

pub use crate::access::apply::signed_in;
pub use crate::access::command::{CreateKeyToken, KEYS_READ_ROLE, KEYS_ROLE};
pub use crate::access::sign_in::{SignInCommand, SignInSecret, SignInStep};
pub use crate::code::{CodedError, is_temporary_rejection};
pub use crate::command::depth::is_decodable;
pub use crate::command::named::{create_key_token, create_token, is_key_traffic};
pub use crate::command::names::check_names;
pub use crate::config::extension::SetExtension;
pub use crate::config::inputs::poll::{InputsPoll, InputsView};
pub use crate::config::inputs::{InputReads, KeysFault, MachineInput, PlacedInput, TableReads, TemplateInputs};
pub use crate::config::places::{ReportPlaces, SetPlaces};
pub use crate::config::poll::EarlierVersionPoll;
pub use crate::doc::{Doc, Document, RawDoc};
pub use crate::extended::{Extended, Extensions, Orders};
pub use crate::extension::Extension;
pub use crate::kv::poll::{KeyChangesPoll, KeyCursor, KeyPage, KeysPoll};
pub use crate::lease::command::LeaseCommand;
pub use crate::legacy::error_text::{join_hook_output, split_hook_output};
pub use crate::legacy::markers::{UNIT_STOPPED, UNIT_UPGRADING, unit_downtime};
pub use crate::legacy::withheld::OrderedSpec;
pub use crate::machine::backups::{BackupFile, BackupReport};
pub use crate::machine::command::MachineCommand;
pub use crate::machine::disk::{DiskFault, DiskFaults, ReportDisks};
pub use crate::machine::drain::{DrainCommand, DrainOutcome, DrainProgress};
pub use crate::machine::fence::FenceRun;
pub use crate::machine::fence::query::{Return, awaited_return, fence_run, fence_runs};
pub use crate::machine::host::HostConflict;
pub use crate::machine::poll::{MachinePoll, MachineView, NodeHealth, NodeHealthPoll, SetOrder, VersionOrder};
pub use crate::machine::query::{host_conflicts, unconfirmed_claim};
pub use crate::machine::reset::query::ResetObstacle;
pub use crate::machine::reset::{Reset, ResetStep};
pub use crate::named_polls::NamedPoll;
pub use crate::plain_errors::{plain_tls_error, plain_type_error};
pub use crate::policy::history::{HistoryLimits, KeyHistory, SetKeyHistory};
pub use crate::policy::query::{history_limits, key_history};
pub use crate::poll::{Poll, Respond, Topic};
pub use crate::rules::SafetyRule;
pub use crate::server::delegation::{delegate, escape_warning, unit_delegate};
pub use crate::server::durations::{DRAIN_BASE, DRAIN_MARGIN, INSTANCE_SOAK, cycle_time, stop_time};
pub use crate::server::held_mounts::query::{MountPin, failed_move, held_on, mount_pin};
pub use crate::server::instance::{Instance, InstanceAction, InstanceCommand, InstanceStatus, instance_name};
pub use crate::server::marks::{HeldMounts, ServerCommand};
pub use crate::server::poll::TeardownPoll;
pub use crate::server::proof::{StuckInstance, fence_error, grace_runs, server_grace_ms, stuck_instance};
pub use crate::server::query::{is_pruned, is_serving, resumes_on};
pub use crate::server::rearrange::{Departure, PlannedMove, Rearrange, Violation};
pub use crate::server::retry::Retrying;
pub use crate::server::retry::query::{failure_budget, failure_of, has_failure_limit, is_retried, retrying};
pub use crate::server::spec::{InheritedTimeouts, ServerExtension};
pub use crate::server::survivor::Survivor;
pub use crate::service::poll::ServicePoll;
pub use crate::service::query::{service_crashes, service_is_retried};
pub use crate::service::replication::command::{DutyResult, ReplicaAction, ReplicaCommand};
pub use crate::service::replication::poll::{Repeat, ReplicaOrder, ReplicaPoll, ReplicaView};
pub use crate::service::replication::{Duty, HostRun, Position, Primary, ReplicaRecord, Replication, Switchover};
pub use crate::service::spec::{ReplicaHook, ServiceExtension};
pub use crate::shares::Pool;
pub use crate::standby::command::ReportStandby;
pub use crate::standby::poll::{PreferencePoll, StandbyOrder, StandbyPoll, check_orders};
pub use crate::standby::query::{Standby, check_result};
pub use crate::standby::spec::{CheckKind, StandbyCheck};
pub use crate::state::records::{Touched, estimated_records};
pub use crate::state::replies::expires_more_replies;
pub use crate::text::redact::{HIDDEN, program_name, public_reason, without_credentials, without_stored_arguments};
pub use crate::text::shell::{shell_quoted, shell_word};
pub use crate::timer::change::{EndedSchedule, ScheduleChange};
pub use crate::timer::command::StopRun;
pub use crate::timer::poll::{TimerPoll, TimerStopsPoll};
pub use crate::timer::spec::TimerExtension;
pub use crate::unit::command::{ReportMounts, ReportUnits};
pub use crate::unit::mounts::{
    DiskIdentity, FoundMount, MountStatus, MountStatuses, is_exclusive_disk, is_multi_mount_type,
};
pub use crate::unit::poll::{MountOrder, UnitOrders, UnitServer, UnitsPoll};
pub use crate::unit::query::mounts::{StrayMount, disk_servers, stray_mounts};
pub use crate::unit::query::timeouts::{inherited_timeouts, timed_spec};
pub use crate::unit::query::{
    UNIT_GRACE_MS, UnitObstacle, unit_obstacle, unit_of, unit_reports, unit_servers, unit_wait,
};
pub use crate::unit::spec::{check_name as check_unit_name, check_unit};
pub use crate::unit::timeouts::UnitTimeouts;
pub use crate::unit::{UnitStatus, UnitStatuses};

/// The key-value store.
pub mod kv {
    pub use crate::kv::access::KeyAccess;
    pub use crate::kv::command::{ImportStep, KvCommand, granted_ttl};
    pub use crate::kv::error::KvError;
    pub use crate::kv::query::{Changes, KeyEvent, KvUsage, OpResult, RangeResult, TxnResult};
    pub use crate::kv::reply::{TxnOutcome, number_of};
    pub use crate::kv::spec::{Bytes, KeyRange, KeyValue};
    pub use crate::kv::txn::{Compare, Delete, Op, Put, Range, Relation, SortBy, Target, Txn};
    pub use crate::kv::{KeyLease, KvStore};
    pub use crate::limits::keys::{
        HISTORY_BYTES_MAX, HISTORY_REVISIONS_MAX, KEY_LEASES_MAX, KEY_TTL_SECONDS, QUOTA_BYTES, QUOTA_BYTES_MAX,
        RECORD_OVERHEAD_BYTES, REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX,
    };
}

/// Receivers and their notifications.
pub mod notify {
    pub use crate::name::receiver::ReceiverName;
    pub use crate::notify::command::{NotifyCommand, Observation};
    pub use crate::notify::notification::{EventKind, Notification, Opening};
    pub use crate::notify::problem::{Problem, Urgency};
    pub use crate::notify::query::{
        Delivery, announced_problems, delivery_after, is_new_loss, quorum_losses, recorded_problems,
    };
    pub use crate::notify::quorum::{QuorumLoss, RenewalGap};
    pub use crate::notify::spec::{Format, ReceiverSpec};
    pub use crate::notify::{DeliveryFailure, Ongoing, Receiver, TestResult};
}
