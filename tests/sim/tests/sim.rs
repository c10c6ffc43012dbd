//! What CI asks of the simulation: that it replays, that some seeds hold, and that each broken rule is noticed.

use std::collections::VecDeque;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Output};
use std::sync::Mutex;

use leaseward_sim::chaos::FAULTS;
use leaseward_sim::report::{Totals, describe_failure};
use leaseward_sim::{mutant, scenario};
use serde_json::Value;
use tokio::time::Instant;

/// Seeds within which a broken rule must be noticed.
const DETECTION_SEEDS_MAX: u64 = 16;

/// The seed that detects a broken rule in a scenario, unless it is 1. A change to the product can move it. The test then
/// searches the other seeds, and prints the line to record.
const DETECTING_SEEDS: &[(&str, &str, u64)] = &[
    ("read", "stale-reads", 3),
    ("cluster-time", "wall-clocks", 2),
    ("R7-writes", "late-writes", 2),
    ("stored", "lights-out", 4),
];

/// Whether to run every seed, as `.ci/slow` does. The gate covers each scenario, fault and rule at least once.
fn is_slow_run() -> bool {
    std::env::var_os("LEASEWARD_SLOW").is_some()
}

/// Returns the first of the slow suite's further seeds, which `LEASEWARD_SEED` selects.
fn first_new_seed() -> u64 {
    /// Keeps a small value away from the fixed seeds.
    const OFFSET: u64 = 1_000_000;
    let seed: u64 = std::env::var("LEASEWARD_SEED").map_or(0, |text| text.parse().expect("LEASEWARD_SEED is a number"));
    OFFSET + seed % 1_000_000_000_000
}

fn sim(seed: u64, scenario: &str, broken: Option<&str>) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leaseward-sim"));
    command.args(["--seed", &seed.to_string(), "--scenario", scenario]);
    if let Some(rule) = broken {
        command.args(["--break", rule]);
    }
    command.output().expect("it runs")
}

fn figures(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.lines().last().unwrap_or_default();
    serde_json::from_str(last).unwrap_or_else(|error| {
        panic!("{error}, {}: {text}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    })
}

/// Does all of the work on two threads, as CI has two processors. Returns what went wrong.
fn run_parallel<T: Send>(work: impl IntoIterator<Item = T>, run: impl Fn(T) -> Option<String> + Sync) -> Vec<String> {
    let work: Mutex<VecDeque<T>> = Mutex::new(work.into_iter().collect());
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let Some(next) = work.lock().expect("no panic").pop_front() else { return };
                    if let Some(text) = run(next) {
                        failures.lock().expect("no panic").push(text);
                    }
                }
            });
        }
    });
    failures.into_inner().expect("no panic")
}

/// Runs a seed that should pass. Returns its failure.
fn holds(seed: u64, scenario: &str, totals: &[&Mutex<Totals>]) -> Option<String> {
    let output = sim(seed, scenario, None);
    totals.iter().for_each(|totals| totals.lock().expect("no panic").add(&output));
    // Print it at once too, because a test that is killed prints no summary.
    let failure = (!output.status.success()).then(|| describe_failure(seed, scenario, None, &output));
    failure.iter().for_each(|failure| eprintln!("{failure}"));
    failure
}

/// Puts together what went wrong, so that the last lines say what replays it, run by run.
fn describe_failures(failures: &[String]) -> String {
    let replays = failures.iter().filter_map(|failure| failure.lines().last());
    format!("{}\n\n{} failed:\n{}", failures.join("\n\n"), failures.len(), replays.collect::<Vec<_>>().join("\n"))
}

#[test]
fn every_failure_ends_with_its_replay_command() {
    let ended = |wait_status, printed: &str| Output {
        status: ExitStatus::from_raw(wait_status),
        stdout: Vec::new(),
        stderr: printed.as_bytes().to_vec(),
    };
    let violated = format!("{}seed 3 of calm: two holders\nreplay it: somehow\n", "an event\n".repeat(60));
    let runs = [
        (3, "calm", ended(1 << 8, &violated), "two holders"),
        (4, "chaos", ended(101 << 8, "thread 'main' panicked at openraft\n"), "panicked at openraft"),
        // The run was killed, and printed nothing.
        (5, "crowd", ended(9, ""), "signal: 9"),
    ];
    let failures: Vec<String> =
        runs.iter().map(|(seed, scenario, output, _)| describe_failure(*seed, scenario, None, output)).collect();
    let all = describe_failures(&failures);
    let last: Vec<&str> = all.lines().rev().take(runs.len()).collect();
    for (i, (seed, scenario, _, reason)) in runs.iter().enumerate() {
        let replay = format!("cargo xtask sim --seed {seed} --scenario {scenario} --trace");
        assert!(failures[i].contains(reason), "{}", failures[i]);
        assert!(failures[i].lines().last().is_some_and(|line| line.ends_with(&replay)), "{}", failures[i]);
        assert!(last[runs.len() - 1 - i].ends_with(&replay), "{all}");
    }
}

/// Bypasses the test's output capture, so that a successful run shows this too.
fn print_uncaptured(text: &str) {
    writeln!(std::io::stderr(), "{text}").ok();
}

#[test]
fn same_seed_gives_the_same_trace() {
    let new = first_new_seed();
    let any = scenario::ALL[new as usize % scenario::ALL.len()].name;
    let fixed = [(7, "chaos"), (7, "calm"), (7, "all-workloads")];
    for (seed, scenario) in fixed.into_iter().chain([(new, any)]).take(if is_slow_run() { usize::MAX } else { 1 }) {
        let trace = |seed| figures(&sim(seed, scenario, None))["trace"].clone();
        let first = trace(seed);
        print_uncaptured(&format!("seed {seed} of {scenario}: trace {first}"));
        assert_eq!(trace(seed), first, "{scenario}: seed {seed} again");
        assert_ne!(trace(seed + 1), first, "{scenario}: another seed than {seed}");
    }
}

#[test]
fn logging_does_not_change_the_trace() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leaseward-sim"));
    let logged = command.args(["--seed", "7", "--scenario", "calm", "--log", "info,openraft=off"]).output();
    let logged = logged.expect("it runs");
    let printed = String::from_utf8_lossy(&logged.stdout);
    assert!(printed.lines().any(|line| line.contains("name=n0") && line.contains("consensus started")), "{printed}");
    assert_eq!(figures(&logged)["trace"], figures(&sim(7, "calm", None))["trace"]);
}

#[test]
fn these_seeds_hold_and_a_few_new_ones() {
    let new = first_new_seed();
    let mut work: Vec<(u64, &str)> = scenario::ALL.iter().map(|scenario| (1, scenario.name)).collect();
    // The other two cover its faults and its overlaps.
    work.retain(|(_, scenario)| is_slow_run() || *scenario != "tolerated-long");
    work.extend((2..=4).map(|seed| (seed, "liveness")));
    // Together with the seeds above, these inject every kind of fault.
    work.extend((2..=8).map(|seed| (seed, "chaos")).chain([(2, "broken-clocks")]));
    if is_slow_run() {
        println!("new seeds from {new}");
        work.extend(scenario::ALL.iter().map(|scenario| (new, scenario.name)));
        work.extend((2..=4).flat_map(|seed| [(seed, "broken-clocks"), (seed, "upgrade"), (seed, "stalled-leader")]));
        work.extend((9..=12).chain(new + 1..new + 4).map(|seed| (seed, "chaos")));
        work.extend((2..=4).flat_map(|seed| [(seed, "all-workloads"), (seed, "store-chaos"), (seed, "store-churn")]));
        work.extend([(2, "crowd"), (3, "crowd")]);
    }
    let (began, all, fixed) = (Instant::now(), Mutex::default(), Mutex::default());
    let failures = run_parallel(work, |(seed, scenario)| {
        let totals = [&all, &fixed];
        let is_new = (new..new + 4).contains(&seed);
        holds(seed, scenario, if is_new { &totals[..1] } else { &totals })
    });
    let (all, fixed) = (all.into_inner().expect("no panic"), fixed.into_inner().expect("no panic"));
    print_uncaptured(&format!("simulated: {}", all.figures(began.elapsed().as_secs_f64())));
    assert!(failures.is_empty(), "{}", describe_failures(&failures));
    let never: Vec<&&str> = FAULTS.iter().filter(|kind| fixed.counted(kind) == 0).collect();
    assert!(never.is_empty(), "of these faults the fixed seeds have none: {never:?}");
}

#[test]
fn each_broken_rule_is_noticed() {
    let detectors = |broken| scenario::ALL.iter().filter(move |scenario| scenario.detects.contains(&broken));
    // Each scenario on its own must detect the mutants that it lists.
    let all =
        mutant::ALL.iter().flat_map(|(rule, broken)| detectors(*broken).map(move |scenario| (*rule, scenario.name)));
    let all: Vec<(&str, &str)> = all.collect();
    let uncovered =
        mutant::ALL.iter().map(|(rule, _)| *rule).filter(|rule| all.iter().all(|(covered, _)| covered != rule));
    assert_eq!(uncovered.collect::<Vec<_>>(), [""; 0], "no scenario is about these");
    let failures = run_parallel(all, |(rule, scenario)| {
        // These scenarios stage the violation, so they must not need a second seed.
        let is_staged = matches!(mutant::Mutant::named(rule), Some(mutant::Mutant::Capability(_)));
        let seeds = if is_staged { 1 } else { DETECTION_SEEDS_MAX };
        let recorded = DETECTING_SEEDS.iter().find(|entry| (entry.0, entry.1) == (rule, scenario));
        let recorded = recorded.map_or(1, |(.., seed)| *seed);
        for seed in [recorded].into_iter().chain((1..=seeds).filter(|seed| *seed != recorded)) {
            let output = sim(seed, scenario, Some(rule));
            if !output.status.success() {
                println!("{rule}: seed {seed} of {scenario}: {}", figures(&output)["violation"]);
                if seed != recorded {
                    print_uncaptured(&format!("record in DETECTING_SEEDS: {:?},", (rule, scenario, seed)));
                }
                // It is the rule that was noticed, and nothing else that is wrong with this seed. The first one of
                // each scenario runs among the seeds that hold.
                let holds = seed == 1 || sim(seed, scenario, None).status.success();
                return (!holds).then(|| format!("seed {seed} of {scenario} fails without {rule} being broken, too"));
            }
        }
        Some(format!("{scenario} did not notice within {seeds} seeds that {rule} is broken"))
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
