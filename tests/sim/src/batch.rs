//! Runs many seeds, one process each and one process per CPU, then prints one line of JSON.

use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use leaseward_sim::report::{Totals, describe_failure};
use leaseward_sim::scenario;
use serde_json::json;

use super::Options;

struct Run {
    child: Child,
    seed: u64,
    scenario: String,
}

pub(super) fn run(options: &Options) -> ExitCode {
    #[expect(clippy::disallowed_methods, reason = "a budget for people; nothing depends on it")]
    let began = Instant::now();
    let minutes = options.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    let seeds = options.seeds.unwrap_or(if minutes.is_some() { u64::MAX } else { 20 });
    let first = options.from.unwrap_or_else(new_seed);
    let names: Vec<&str> = match &options.scenario {
        Some(name) => vec![name.as_str()],
        None => scenario::ALL.iter().map(|scenario| scenario.name).collect(),
    };
    println!("seeds from {first}: {}", names.join(", "));
    let parallelism = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let mut pending = (first..first.saturating_add(seeds)).flat_map(|seed| names.iter().map(move |name| (seed, *name)));
    let mut running: Vec<Run> = Vec::new();
    let (mut totals, mut failed) = (Totals::default(), Vec::new());
    loop {
        let in_time = minutes.is_none_or(|minutes| began.elapsed() < minutes);
        while running.len() < parallelism && in_time {
            let Some((seed, name)) = pending.next() else { break };
            match start(options, seed, name) {
                Ok(child) => running.push(Run { child, seed, scenario: name.to_owned() }),
                Err(error) => {
                    eprintln!("cannot start a run: {error}");
                    return ExitCode::FAILURE;
                }
            }
        }
        if running.is_empty() {
            break;
        }
        let Run { child, seed, scenario } = running.remove(0);
        let Ok(output) = child.wait_with_output() else { continue };
        totals.add(&output);
        if !output.status.success() {
            eprintln!("{}\n", describe_failure(seed, &scenario, options.broken.as_deref(), &output));
            failed.push(format!("{scenario} {seed}"));
        }
    }
    let mut figures = totals.figures(began.elapsed().as_secs_f64());
    figures["failed"] = json!(failed);
    figures["first_seed"] = json!(first);
    println!("{figures}");
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns a seed that has probably not run before.
fn new_seed() -> u64 {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(1, |since| u64::from(since.subsec_nanos()) * 1_000 + since.as_secs() % 1_000)
}

fn start(options: &Options, seed: u64, scenario: &str) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--seed", &seed.to_string(), "--scenario", scenario]);
    if let Some(rule) = &options.broken {
        command.args(["--break", rule]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}
