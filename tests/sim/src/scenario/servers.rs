//! Scenarios for the agent's decisions about servers that misbehave, or that it cannot renew.

use std::time::Duration;

use leaseward::ServerName;
use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::ServerSpec;

use super::fencing::{runner, wait_for_failover};
use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::checker::ServerFault;
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant;

const SERVERS: usize = 3;

pub(super) const UNRULY: Scenario = Scenario {
    name: "unruly-servers",
    setup: || Setup { servers: SERVERS, ttl: Duration::from_secs(2), ..machines() },
    script: unruly,
    detects: &[Mutant::Capability(SafetyRule::OrderRepeat)],
};

pub(super) const STOP_IN_TIME: Scenario = Scenario {
    name: "stop-in-time",
    setup: machines,
    script: stop_in_time,
    detects: &[Mutant::Capability(SafetyRule::StopInTime)],
};

/// Servers crash, hang, ignore the stop signal and get new specs, under random faults. Each ends up with its last spec.
fn unruly(harness: &mut Harness) {
    let names: Vec<_> = (0..SERVERS).filter_map(|index| ServerName::new(format!("s{index}")).ok()).collect();
    let mut chaos = Chaos::new(harness.world.draw(500, 3_000) * MS);
    for round in 0..40 {
        let agents = harness.agents();
        let host = harness.world.draw(agents.start as u64, agents.end as u64 - 1) as usize;
        match harness.world.draw(0, 5) {
            0 | 1 => harness.checker.set_server_fault(host, ServerFault::Crash),
            2 => harness.checker.set_server_fault(host, ServerFault::Hang),
            3 => harness.checker.set_ignores_stop_signals(host, harness.world.draw(0, 2) > 0),
            // A new command restarts the server in place, and a new grace period does not.
            choice => {
                let command = format!("release-{}", if choice == 4 { round } else { 0 });
                let spec = ServerSpec { stop_grace_ms: harness.world.draw(50, 800), ..ServerSpec::new([command]) };
                let server = names[round % SERVERS].clone();
                harness.operate(Command::PutServer { server, spec: Box::new(spec), if_version: None });
            }
        }
        let pause = harness.world.draw(20, 900) * MS;
        chaos.run(harness, pause);
    }

    harness.heal();
    harness.until("every server runs with its last spec", 60 * SECOND, |harness| {
        let (state, now) = (harness.leader_state(), harness.world.now);
        names.iter().all(|name| {
            let stored = state.as_ref().and_then(|state| state.server(name));
            stored.zip(harness.checker.running_spec(now, name)).is_some_and(|(stored, running)| stored.spec == *running)
        })
    });
}

/// A machine is cut off. Its server gets the stop signal while it still executes, and then the kill.
fn stop_in_time(harness: &mut Harness) {
    for ignores_signal in [false, true] {
        let (before, stops) = (runner(harness), harness.checker.counted("stops before the deadline"));
        harness.run_for(SECOND);
        harness.checker.set_ignores_stop_signals(before, ignores_signal);
        harness.isolate(before, harness.voters(), true);
        wait_for_failover(harness, before);
        harness.until("the server got the stop signal", 0, |harness| {
            harness.checker.counted("stops before the deadline") > stops
        });
        harness.end_faults();
        harness.run_for(2 * SECOND);
    }
}
