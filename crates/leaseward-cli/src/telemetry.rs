//! Sets up logging to stderr: by default text on a terminal, and JSON otherwise.

use std::io::{IsTerminal, Write, stderr};
use std::sync::OnceLock;

use leaseward_raft::{REPETITIONS, STALE_MESSAGES};
use leaseward_state::Code;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt, reload};

use crate::settings::{Format, Log};

/// Installs the log subscriber of this process.
pub(crate) fn init(log: &Log) {
    let filter = EnvFilter::try_new(directives(&log.level)).unwrap_or_else(|_| EnvFilter::new(directives("info")));
    let json = match log.format {
        Format::Json => true,
        Format::Text => false,
        Format::Auto => !stderr().is_terminal(),
    };
    let (filter, handle) = reload::Layer::new(filter);
    FILTER.set(handle).ok();
    // Whoever writes to a terminal that is gone, or to a full disk, goes on without a word: saying so there would end it.
    let lines = fmt::layer().with_writer(stderr).with_target(false).log_internal_errors(false);
    let lines = match json {
        true => lines.json().flatten_event(true).boxed(),
        false => lines.with_ansi(stderr().is_terminal()).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).init();
}

/// Reports a fatal error of this process's node, also if nothing is logged, and exits with status 70.
pub(crate) fn exit_after_fatal_error(why: &str) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(why, "{}: fatal error; exiting", Code::NodeFailed);
    } else {
        writeln!(stderr(), "{}: fatal error; exiting: {why}", Code::NodeFailed).ok();
    }
    std::process::exit(70);
}

/// What this process lets through.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Changes how much is said from now on.
pub(crate) fn set_level(level: &str) {
    match EnvFilter::try_new(directives(level)) {
        Ok(filter) => drop(FILTER.get().map(|known| known.reload(filter))),
        Err(error) => tracing::error!(level, %error, "invalid log.level; keeping the current level"),
    }
}

/// Returns what is said. openraft speaks at `warn` and above unless asked for more, and of replication not at all: it says
/// of each attempt to reach a dead peer that it failed, some eighty times a second. We say once that a node is not heard,
/// and what ends the core comes from the core.
fn directives(level: &str) -> String {
    let asked_for = ["debug", "trace", "openraft"].iter().any(|word| level.contains(word));
    let replication = if asked_for { "warn" } else { "off" };
    let repetitions: String = REPETITIONS.iter().map(|target| format!("{target}={replication},")).collect();
    let core = if asked_for { String::new() } else { format!("{STALE_MESSAGES}=error,") };
    format!("openraft=warn,{repetitions}{core}sled=warn,{level}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replication_is_silent_unless_somebody_asks() {
        for level in ["info", "warn", "error,leaseward_raft=info"] {
            assert_eq!(directives(level).matches("=off").count(), 2, "{level}");
        }
        for level in ["debug", "info,openraft=info", "info,leaseward_raft=trace"] {
            assert!(!directives(level).contains("=off"), "{level}");
        }
        for level in ["info", "debug"] {
            EnvFilter::try_new(directives(level)).expect("it is a filter");
        }
    }
}
