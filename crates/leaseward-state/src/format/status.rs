//! The stored form of [`ServerStatus`]. An idle server is stored as unhealthy with a fixed reason, and the step of a
//! stuck one by its name.

use serde::{Deserialize, Serialize};

use super::stored_as::stored_as;
use crate::server::{HookStep, IdleCause, ServerStatus, StuckStep};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename = "ServerStatus")]
enum Stored {
    Ordered,
    Starting { pid: u32 },
    Running { pid: u32 },
    Unhealthy { pid: u32, why: String },
    Restarting { why: String },
    Stopping,
    Preparing { step: String },
    Stuck { step: String, why: String },
}

const IDLE_CAUSES: [IdleCause; 3] = [IdleCause::Suspended, IdleCause::UnitStopped, IdleCause::UnitUpgrading];

fn idle_reason(cause: IdleCause) -> &'static str {
    match cause {
        IdleCause::Suspended => "suspended",
        IdleCause::UnitStopped => "its unit is stopped; start it with systemctl, or end the pause",
        IdleCause::UnitUpgrading => "its unit is stopped while a package manager runs",
    }
}

fn idle_cause(reason: &str) -> Option<IdleCause> {
    IDLE_CAUSES.into_iter().find(|cause| idle_reason(*cause) == reason)
}

/// Quotes a check's reason that would otherwise read as an [`IdleCause`].
fn check_reason(reason: String) -> String {
    if idle_cause(&reason).is_some() { format!("\"{reason}\"") } else { reason }
}

fn step_name(step: &StuckStep) -> &str {
    match step {
        StuckStep::Hook(step) => step.name(),
        StuckStep::Kill => "kill",
        StuckStep::DeadStorage => "dead storage",
        StuckStep::PreviousInstance => "its previous instance",
        StuckStep::Other(name) => name,
    }
}

fn known_steps() -> impl Iterator<Item = StuckStep> {
    let others = [StuckStep::Kill, StuckStep::DeadStorage, StuckStep::PreviousInstance];
    HookStep::ALL.into_iter().map(StuckStep::Hook).chain(others)
}

fn lift(stored: Stored) -> ServerStatus {
    match stored {
        Stored::Ordered => ServerStatus::Ordered,
        Stored::Starting { pid } => ServerStatus::Starting { pid },
        Stored::Running { pid } => ServerStatus::Running { pid },
        Stored::Unhealthy { pid, why } => match idle_cause(&why) {
            Some(cause) => ServerStatus::Idle { pid, cause },
            None => ServerStatus::Unhealthy { pid, why: why.into() },
        },
        Stored::Restarting { why } => ServerStatus::Restarting { why: why.into() },
        Stored::Stopping => ServerStatus::Stopping,
        Stored::Preparing { step } => ServerStatus::Preparing { step },
        Stored::Stuck { step, why } => {
            let step = known_steps().find(|known| step_name(known) == step).unwrap_or(StuckStep::Other(step));
            ServerStatus::Stuck { step, why: why.into() }
        }
    }
}

fn lower(status: &ServerStatus) -> Stored {
    match status.clone() {
        ServerStatus::Ordered => Stored::Ordered,
        ServerStatus::Starting { pid } => Stored::Starting { pid },
        ServerStatus::Running { pid } => Stored::Running { pid },
        ServerStatus::Unhealthy { pid, why } => Stored::Unhealthy { pid, why: check_reason(why.to_string()) },
        ServerStatus::Idle { pid, cause } => Stored::Unhealthy { pid, why: idle_reason(cause).to_owned() },
        ServerStatus::Restarting { why } => Stored::Restarting { why: why.to_string() },
        ServerStatus::Stopping => Stored::Stopping,
        ServerStatus::Preparing { step } => Stored::Preparing { step },
        ServerStatus::Stuck { step, why } => Stored::Stuck { step: step_name(&step).to_owned(), why: why.to_string() },
    }
}

stored_as!(ServerStatus => Stored);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates the fixed reasons and the names of steps, alone and with other text around them.
    fn look_alike() -> impl Strategy<Value = String> {
        let steps = known_steps().map(|step| step_name(&step).to_owned());
        let words: Vec<_> = IDLE_CAUSES.into_iter().map(|cause| idle_reason(cause).to_owned()).chain(steps).collect();
        let edge = || prop_oneof![4 => Just(String::new()), 1 => "[ \"a]"];
        (edge(), prop::sample::select(words), edge()).prop_map(|(before, word, after)| before + &word + &after)
    }

    proptest! {
        #[test]
        fn stored_status_round_trips(pid: u32, step in look_alike(), why in look_alike()) {
            let texts = [
                Stored::Unhealthy { pid, why: why.clone() },
                Stored::Restarting { why: why.clone() },
                Stored::Preparing { step: step.clone() },
                Stored::Stuck { step, why },
            ];
            let others = [Stored::Ordered, Stored::Starting { pid }, Stored::Running { pid }, Stored::Stopping];
            for stored in texts.into_iter().chain(others) {
                prop_assert_eq!(lower(&lift(stored.clone())), stored);
            }
        }

        #[test]
        fn failed_check_never_reads_as_idle(reason in look_alike()) {
            let read = lift(lower(&ServerStatus::Unhealthy { pid: 1, why: reason.as_str().into() }));
            let ServerStatus::Unhealthy { why, .. } = read else {
                panic!("{reason:?} became another status");
            };
            prop_assert!(why.to_string().contains(&reason));
        }
    }

    #[test]
    fn released_texts_keep_their_meaning() {
        let unhealthy = |why: &str| lift(Stored::Unhealthy { pid: 0, why: why.into() });
        let idle = |cause| ServerStatus::Idle { pid: 0, cause };
        assert_eq!(unhealthy("suspended"), idle(IdleCause::Suspended));
        assert_eq!(
            unhealthy("its unit is stopped; start it with systemctl, or end the pause"),
            idle(IdleCause::UnitStopped)
        );
        assert_eq!(unhealthy("its unit is stopped while a package manager runs"), idle(IdleCause::UnitUpgrading));

        let stuck = ["kill", "dead storage", "unmount", "pre_stop", "later"];
        let stuck = stuck.map(|step| lift(Stored::Stuck { step: step.into(), why: String::new() }));
        assert_eq!(stuck.each_ref().map(ServerStatus::needs_reset), [true, true, false, false, false]);
        assert_eq!(stuck.each_ref().map(ServerStatus::is_stuck), [true, true, true, false, true]);
    }
}
