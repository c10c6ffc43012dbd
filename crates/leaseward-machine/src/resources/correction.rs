//! Decides what a stuck teardown takes from a newer spec. Pure.
//!
//! Invariants:
//! - No step or proof is skipped: the instance keeps its mounts, addresses and variables.
//! - A hook that was written for another setup does not replace the one that undoes this setup.

use leaseward_state::server::{HookStep, ServerSpec};

use super::StepFailure;
use crate::hook::outcome::HookOutcome;

/// Returns the spec with which to retry the `stuck` step. `failed_setup` is the step at which the start failed, if any.
pub(crate) fn corrected(
    current: &ServerSpec,
    newer: &ServerSpec,
    stuck: &StepFailure,
    failed_setup: Option<HookStep>,
) -> ServerSpec {
    let mut spec = current.clone();
    let (step, setup) = match stuck.step {
        Some(step @ HookStep::PostStop) => (step, HookStep::PreStart),
        Some(step @ HookStep::Unmount) => (step, HookStep::Mount),
        // Nothing verifies this hook, so it must not replace the built-in release.
        Some(step @ HookStep::AddressDel) if current.hooks.contains_key(&step) => (step, HookStep::AddressAdd),
        _ => return spec,
    };
    let hook = newer.hooks.get(&step);
    let is_same_setup = current.hooks.get(&setup) == newer.hooks.get(&setup);
    let undoes_setup = match step {
        // A running server would have taken it too.
        HookStep::PostStop => is_same_setup || current.runs_alike(newer),
        // The built-in release knows nothing of what a hook has added.
        HookStep::AddressDel => is_same_setup && (hook.is_some() || !current.hooks.contains_key(&setup)),
        _ => is_same_setup,
    };
    if undoes_setup || failed_setup == Some(setup) {
        spec.hooks.remove(&step);
        spec.hooks.extend(hook.map(|hook| (step, hook.clone())));
        // That is how a missing directory fails.
        if stuck.outcome == HookOutcome::WrongHere {
            spec.directory.clone_from(&newer.directory);
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::Hook;
    use leaseward_state::server::HookStep::{AddressAdd, AddressDel, Mount, PostStop, PreStart, Unmount};

    use super::*;

    #[test]
    fn teardown_takes_only_a_hook_that_undoes_its_setup() {
        // The programs of the setup hook and the teardown hook; `-` is none.
        for (steps, own, newer, has_failed, expected) in [
            ([PreStart, PostStop], "ab", "ac", false, "ac"),
            ([PreStart, PostStop], "ab", "a-", false, "a-"),
            ([PreStart, PostStop], "ab", "cd", false, "ab"),
            ([PreStart, PostStop], "ab", "cd", true, "ad"),
            ([Mount, Unmount], "--", "-a", false, "-a"),
            ([Mount, Unmount], "ab", "--", false, "ab"),
            ([AddressAdd, AddressDel], "ab", "ac", false, "ac"),
            ([AddressAdd, AddressDel], "ab", "cd", false, "ab"),
            ([AddressAdd, AddressDel], "ab", "a-", false, "ab"),
            ([AddressAdd, AddressDel], "--", "-a", true, "--"),
        ] {
            let spec = |command: &str, programs: &str| {
                let hooks = steps.into_iter().zip(programs.chars()).filter(|(_, program)| *program != '-');
                let hooks = hooks.map(|(step, program)| (step, Hook::new(vec![program.into()], 1)));
                ServerSpec { hooks: hooks.collect(), directory: Some(command.into()), ..ServerSpec::new([command]) }
            };
            let stuck = StepFailure::new(steps[1], HookOutcome::Transient, "");
            let actual = corrected(&spec("old", own), &spec("new", newer), &stuck, has_failed.then_some(steps[0]));
            assert_eq!(actual, spec("old", expected), "{steps:?} {own} {newer}");
        }
    }
}
