//! Checks commands against the feature level, and raises it.

use std::sync::Arc;

use super::Outcome;
use crate::access::Role;
use crate::command::{Command, Reply};
use crate::config::links::Links;
use crate::config::spec::SetHook;
use crate::event::Event;
use crate::feature::{
    ANY_LINKS, HOOK_SUCCESS_CODES, LABEL_OVERRIDES, PRINCIPALS, SAFEGUARDS, SERVER_OPTIONS, TIMERS_AND_SERVICES,
};
use crate::policy::VOTERS_MIN_DEFAULT;
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;
use crate::token::Revision;

pub use crate::feature::{
    DELTAS_BETWEEN_VOTERS, DELTAS_IN_PARTS, DELTAS_LEAVE_OUT, FEATURE_LEVEL, NODES_SAY_FULL, REPORTS_NAME_TERMS,
    SAFE_DEFAULTS, STATE_DIGESTS,
};

impl Command {
    /// Returns the feature level that this command came with.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::As { command, .. } => command.feature_level().max(PRINCIPALS),
            Self::Authorized { command, .. } => command.feature_level().max(SAFEGUARDS),
            Self::SetMaxTtl { .. } | Self::EndRestoreWait => SAFEGUARDS,
            Self::Tls(_) | Self::Note(_) => PRINCIPALS,
            Self::Timer(_) => TIMERS_AND_SERVICES,
            Self::LabelMachine { .. } => LABEL_OVERRIDES,
            Self::ChangeToken { token: Some(token), .. } if token.roles.contains(&Role::Metrics) => PRINCIPALS,
            Self::AcquireOpening { .. } | Self::ChangeToken { .. } => 1,
            Self::ReportNetwork { .. } => SERVER_OPTIONS,
            Self::Service(_) => TIMERS_AND_SERVICES,
            Self::ReportSyncUnder { .. } => REPORTS_NAME_TERMS,
            Self::PutServer { spec, .. } if spec.has_options() => SERVER_OPTIONS,
            Self::PutServer { spec, .. } if spec.hooks.values().any(|hook| hook.success_codes().is_some()) => {
                HOOK_SUCCESS_CODES
            }
            Self::PutSet { spec, .. } if Links::of(&spec.ignore) == Links::Any => ANY_LINKS,
            Self::PutSet { spec, .. } if spec.check.iter().chain(&spec.reload).any(SetHook::has_options) => {
                SERVER_OPTIONS
            }
            Self::Atomic { commands, .. } => commands.iter().map(Self::feature_level).max().unwrap_or(0),
            _ => 0,
        }
    }
}

impl State {
    pub(super) fn check_feature_level(&self, command: &Command) -> Result<(), Refusal> {
        let needs = command.feature_level();
        if needs <= self.feature_level {
            return Ok(());
        }
        Err(Refusal::FeatureLevel { needs, level: self.feature_level })
    }

    pub(super) fn raise_feature_level(&mut self, to: u32, events: &mut Vec<Event>) -> Outcome {
        if to < self.feature_level {
            return Err(Refusal::Outdated(format!("the feature level is already {}", self.feature_level)));
        }
        // The first entry of a cluster sets its level.
        if self.revision == Revision(1) && to >= SAFE_DEFAULTS {
            self.initial_level = Some(to);
            Arc::make_mut(&mut self.policy).voters_min = VOTERS_MIN_DEFAULT;
            self.touched.extend([RecordKey::InitialLevel, RecordKey::Policy]);
        }
        if to > self.feature_level {
            self.feature_level = to;
            self.touched.insert(RecordKey::Meta);
            events.push(Event::FeatureLevelRaised { level: to });
        }
        Ok(Reply::Done)
    }
}
