//! Runs simulations, one process each: `leaseward-sim --seeds 100`, `leaseward-sim --seed 7 --trace`.

mod batch;
mod single;

use std::process::ExitCode;

/// The command-line options.
#[derive(Debug, Clone, Default)]
struct Options {
    /// This seed alone, in this process.
    seed: Option<u64>,
    /// The number of seeds.
    seeds: Option<u64>,
    /// The first of them.
    from: Option<u64>,
    /// The time limit, in minutes.
    minutes: Option<f64>,
    scenario: Option<String>,
    /// A rule that is switched off.
    broken: Option<String>,
    /// Every event is printed.
    trace: bool,
    /// The filter for printing the hosts' logs.
    log: Option<tracing_subscriber::filter::Targets>,
}

const USAGE: &str = "leaseward-sim [--seeds N] [--from SEED] [--minutes M] [--seed SEED [--trace] [--log FILTER]] [--scenario NAME] \
                     [--break RULE]";

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{text} is no number"));
        match argument.as_str() {
            "--seed" => options.seed = Some(number(value()?)?),
            "--seeds" => options.seeds = Some(number(value()?)?),
            "--from" => options.from = Some(number(value()?)?),
            "--minutes" => {
                let text = value()?;
                options.minutes = Some(text.parse().map_err(|_| format!("{text} is no number"))?);
            }
            "--scenario" => options.scenario = Some(value()?),
            "--break" => options.broken = Some(value()?),
            "--trace" => options.trace = true,
            "--log" => options.log = Some(value()?.parse().map_err(|error| format!("--log: {error}"))?),
            other => return Err(format!("{other}?")),
        }
    }
    Ok(options)
}

fn main() -> ExitCode {
    let options = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(reason) => {
            eprintln!("{reason}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match options.seed {
        Some(seed) => single::run(seed, &options),
        None => batch::run(&options),
    }
}
