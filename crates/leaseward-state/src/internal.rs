//! Unstable: items that only Leaseward's other crates need. They may change in any release.

pub use crate::code::{CodedError, is_temporary_rejection};
pub use crate::config::extension::SetExtension;
pub use crate::doc::{Doc, Document, RawDoc};
pub use crate::extended::{Extended, Extensions, Orders};
pub use crate::extension::Extension;
pub use crate::lease::command::LeaseCommand;
pub use crate::legacy::error_text::{join_hook_output, split_hook_output};
pub use crate::legacy::withheld::OrderedSpec;
pub use crate::machine::disk::{DiskFault, DiskFaults, ReportDisks};
pub use crate::machine::drain::{DrainCommand, DrainOutcome, DrainProgress};
pub use crate::machine::poll::{MachinePoll, MachineView, SetOrder, VersionOrder};
pub use crate::named_polls::NamedPoll;
pub use crate::poll::{Poll, Respond, Topic};
pub use crate::rules::SafetyRule;
pub use crate::server::durations::{DRAIN_BASE, DRAIN_MARGIN, cycle_time, stop_time};
pub use crate::server::instance::{Instance, InstanceAction, InstanceCommand, InstanceStatus, instance_name};
pub use crate::server::poll::TeardownPoll;
pub use crate::server::rearrange::{Departure, PlannedMove, Rearrange, Violation};
pub use crate::server::spec::ServerExtension;
pub use crate::service::poll::ServicePoll;
pub use crate::service::spec::ServiceExtension;
pub use crate::standby::command::ReportStandby;
pub use crate::standby::poll::{StandbyOrder, StandbyPoll};
pub use crate::standby::query::Standby;
pub use crate::standby::spec::StandbyCheck;
pub use crate::timer::poll::TimerPoll;
pub use crate::timer::spec::TimerExtension;
