//! Finds the stored specs that cannot run, before a failover or a due time reveals them.

use leaseward_failover::validate::timer_misfit;
use leaseward_state::feature::TIMER_FILES;
use leaseward_state::notify::Problem;
use leaseward_state::server::Wanted;
use leaseward_state::timer::Timer;
use leaseward_state::{State, TimerName};

use super::kinds;
use crate::timer::Calendar;

pub(super) fn find(state: &State) -> Vec<Problem> {
    let unusable = |kind: &str, name: &str, why: String| {
        let text = format!("{kind} {name} has a spec that no agent would start: {why}");
        kinds::SPEC_UNUSABLE.of(kind, name, text).then(format!("leaseward {kind} get {name} -o toml"))
    };

    let mut problems = Vec::new();
    let defined = state.servers().filter(|(name, _)| state.instance(name).is_none());
    for (name, server) in defined.chain(state.per_machine_servers()) {
        if let Err(why) = server.spec.check_runnable() {
            let degrades = server.wanted == Wanted::Running;
            problems.push(Problem { degrades, ..unusable("server", name.as_str(), why) });
        }
    }

    for (name, timer) in state.timers().filter(|(_, timer)| !timer.paused) {
        // A rolling upgrade waits for a healthy cluster, and must not wait for a timer that it cannot make worse.
        let degrades = state.feature_level() >= TIMER_FILES;
        if let Err(why) = timer.spec.check_runnable().and_then(|()| check_schedule(state, name, timer)) {
            problems.push(Problem { degrades, ..unusable("timer", name.as_str(), why) });
        }
        if let Some(reasons) = timer_obstacles(state, name, timer) {
            let text = format!("timer {name} has no machine: {reasons}");
            problems.push(Problem { degrades, ..kinds::TIMER_NO_MACHINE.of("timer", name, text) });
        }
    }
    problems
}

/// Evaluates a schedule only if the leader has not, because that is slow for thousands of timers.
fn check_schedule(state: &State, name: &TimerName, timer: &Timer) -> Result<(), String> {
    if timer.next.is_some() && !timer.rescheduled && state.schedule_change(name).is_none() {
        return Ok(());
    }
    Calendar::new(&timer.spec.schedule).map(drop).map_err(|error| error.to_string())
}

/// Returns why each candidate cannot run a timer's command, connected or not, if none can.
#[must_use]
pub fn timer_obstacles(state: &State, name: &TimerName, timer: &Timer) -> Option<String> {
    timer_misfit(state, &timer.spec, |machine| state.missing_timer_set(name, machine).cloned())
}

#[cfg(test)]
mod tests {
    use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
    use leaseward_state::format::check_specs;
    use leaseward_state::server::{HealthCheck, Probe, ServerSpec};
    use leaseward_state::timer::{Schedule, TimerCommand, TimerSpec};
    use leaseward_state::{Command, Entry, Reply, Term};

    use super::*;

    #[test]
    fn unusable_spec_is_refused_as_a_proposal_but_replays_and_is_a_problem() {
        let check = HealthCheck { probe: Probe::Tcp(":8080".into()), interval_ms: 1, timeout_ms: 1, misses: 1 };
        let spec = ServerSpec { check: Some(check), ..ServerSpec::new(["serve"]) }.into();
        let server = Command::PutServer { server: "a".parse().unwrap(), spec, if_version: None };
        let mut spec = TimerSpec::new(Schedule::Every(1_000));
        (spec.command, spec.user) = (vec!["job".into()], Some(String::new()));
        let timer = TimerCommand::Put("a".parse().unwrap(), spec.into(), None).into();

        for (put, key) in [(server, "`check.address`"), (timer, "`user`")] {
            assert!(check_specs(&put).unwrap_err().starts_with(key));
            for level in [PREVIOUS_LEVEL, FEATURE_LEVEL] {
                let mut state = State::at_level(level);
                let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
                let entry = Entry { revision, term: Term(1), at, elapsed, request: put.clone().into() };
                assert_eq!(state.apply(&entry).reply, Reply::Version(1));
                let problems = find(&state);
                assert!(matches!(&problems[..], [it] if it.kind == "spec_unusable" && it.text.contains(key)), "{key}");
            }
        }
    }
}
