//! Runs one seed in this process, and prints one line of JSON and any failure.

use std::process::ExitCode;
use std::time::Duration;

use leaseward_sim::clocks::SECOND;
use leaseward_sim::entropy;
use leaseward_sim::mutant::Mutant;
use leaseward_sim::report::replay;
use leaseward_sim::scenario::Scenario;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

use super::Options;

/// Lines of the trace that are shown with a violation.
const LINES_SHOWN: usize = 60;

/// A run takes seconds. It fails as hung if it has been blocked for this long, or has computed for half of it.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(seed: u64, options: &Options) -> ExitCode {
    assert!(entropy::is_deterministic(), "the standard library still draws from the operating system");
    let name = options.scenario.as_deref().unwrap_or("chaos");
    let Some(scenario) = Scenario::named(name) else {
        eprintln!("there is no scenario {name}");
        return ExitCode::from(2);
    };
    let mutant = options.broken.as_deref().map(|rule| Mutant::named(rule).ok_or(rule));
    let mutant = match mutant.transpose() {
        Ok(mutant) => mutant,
        Err(rule) => {
            eprintln!("there is no rule {rule}");
            return ExitCode::from(2);
        }
    };
    let replay_command = replay(seed, name, options.broken.as_deref());
    exit_on_timeout(format!(
        "seed {seed} of {name} hangs: nothing came of it in {RUN_TIMEOUT:?}\nreplay it: {replay_command}"
    ));
    if let Some(filter) = options.log.clone() {
        // No filter with hash maps: each one that is made changes the order in all later ones, and so the run.
        tracing_subscriber::registry().with(filter).with(fmt::layer().without_time().with_ansi(false)).init();
    }
    let harness = scenario.run(seed, mutant, options.trace);
    let violation = harness.checker.violation();
    let steps: u64 = harness.world.machines.iter().map(|machine| machine.steps).sum();
    if let Some(message) = &violation {
        if !options.trace {
            for line in harness.world.trace.newest(LINES_SHOWN) {
                eprintln!("{line}");
            }
        }
        eprintln!("seed {seed} of {name}: {message}");
        eprintln!("replay it: {replay_command}");
    }
    let figures = json!({
        "scenario": name,
        "seed": seed,
        "trace": format!("{:016x}", harness.world.trace.hash()),
        "events": harness.world.trace.events(),
        "steps": steps,
        "simulated_s": harness.world.now as f64 / SECOND as f64,
        "cpu_s": cpu_time().as_secs_f64(),
        "counts": harness.checker.counts(),
        "violation": violation,
    });
    println!("{figures}");
    // The hosts are dropped with their tasks, which takes as long as the run: nothing is left to learn from it.
    let failed = violation.is_some();
    std::mem::forget(harness.world.machines);
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Returns the CPU time of this process, which is the same on a busy machine.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Ends the process if the run hangs. The simulation does not notice the timer.
fn exit_on_timeout(violation: String) {
    std::thread::spawn(move || {
        // At the lowest priority a run may get little time, but only a blocked one gets none.
        let mut is_running = true;
        while is_running {
            let before = cpu_time();
            std::thread::sleep(RUN_TIMEOUT);
            is_running = (before + Duration::from_millis(10)..RUN_TIMEOUT / 2).contains(&cpu_time());
        }
        eprintln!("{violation}");
        std::process::exit(1);
    });
}
