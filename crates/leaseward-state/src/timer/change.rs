//! The record of a pause, a resume or a new schedule. `apply/changes.rs` has its rules.

use serde::{Deserialize, Serialize};

use super::spec::Schedule;
use crate::doc::document;
use crate::feature::TEMPLATE_INPUTS;
use crate::token::UnixMillis;

document! {
    /// The changes of a timer that the leader has not processed yet.
    pub struct ScheduleChange {
        /// The earliest time at which the current schedule may be due.
        pub from: UnixMillis = since TEMPLATE_INPUTS,
        /// Oldest first. Each of the leader's steps records one as skipped.
        pub ended: Vec<EndedSchedule> = since TEMPLATE_INPUTS,
    }
}

/// A period in which a schedule applied, but none of its runs started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedSchedule {
    /// The schedule.
    pub schedule: Schedule,
    /// The start of the period, inclusive.
    pub from: UnixMillis,
    /// The end of the period, inclusive.
    pub until: UnixMillis,
}
