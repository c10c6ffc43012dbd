//! Sets up logging to stderr: by default text on a terminal, and JSON otherwise.
//!
//! Invariants:
//! - An event is one line, whatever its message and fields contain.
//! - Logging never blocks: the lines go through a queue.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write, stderr};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::Duration;

use leaseward_raft::REPETITIONS;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt, reload};

use crate::output::{escape, queue, style};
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
    queue::start();
    std::panic::set_hook(Box::new(report_panic));
    let lines =
        fmt::layer().with_writer(move || EventWriter { is_json: json }).with_target(false).log_internal_errors(false);
    let lines = match json {
        true => lines.json().flatten_event(true).boxed(),
        false => lines.with_ansi(style::has_color(&stderr())).fmt_fields(TextFields).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).init();
}

/// Escapes the message and the fields of events and spans in the text log.
struct TextFields;

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

/// Queues an event for stderr. The subscriber passes each one in a single write.
struct EventWriter {
    is_json: bool,
}

impl Write for EventWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        match self.is_json {
            true => queue::write(escape::json(&String::from_utf8_lossy(event)).as_bytes()),
            false => queue::write(event),
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints a panic through the queue, because the default hook would block its worker on an unread stderr.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let (thread, trace) = (std::thread::current(), Backtrace::capture());
    let trace = if trace.status() == BacktraceStatus::Captured { trace.to_string() } else { String::new() };
    queue::write(format!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("<unnamed>")).as_bytes());
    // The process ends with its main thread.
    if thread.name() == Some("main") {
        flush(true);
    }
}

/// Waits for the log before the process exits. A restart must not wait for a stuck reader, but an error may.
pub(crate) fn flush(has_failed: bool) {
    queue::flush(if has_failed { Duration::from_secs(5) } else { Duration::from_millis(200) });
}

/// The handle for replacing this process's log filter.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Changes the log level.
pub(crate) fn set_level(level: &str) {
    match EnvFilter::try_new(directives(level)) {
        Ok(filter) => drop(FILTER.get().map(|known| known.reload(filter))),
        Err(error) => tracing::error!(log_level = level, %error, "invalid log.level; keeping the current level"),
    }
}

/// Returns the filter for a `log.level`. Unless that asks for more, it leaves out openraft, which warns of each
/// failed attempt to reach a peer. The node reports an unreachable peer once, and any error that stops the core.
fn directives(level: &str) -> String {
    let is_verbose = ["debug", "trace", "openraft"].iter().any(|word| level.contains(word));
    if !is_verbose {
        return format!("openraft=off,sled=warn,{level}");
    }
    let repetitions: String = REPETITIONS.iter().map(|target| format!("{target}=warn,")).collect();
    format!("openraft=warn,{repetitions}sled=warn,{level}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_log_escapes_messages_fields_and_spans() {
        let (file, text) = (tempfile::NamedTempFile::new().unwrap(), "a\n\u{202e}b");
        let lines = fmt::layer().with_writer(file.reopen().unwrap()).fmt_fields(TextFields);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            tracing::info_span!("span", %text).in_scope(|| tracing::info!(%text, "{text}"));
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!((log.lines().count(), log.matches(r"a\n\u{202e}b").count()), (1, 3), "{log}");
    }

    #[test]
    fn replication_is_logged_only_on_request() {
        for level in ["info", "warn", "error,leaseward_raft=info"] {
            assert!(directives(level).starts_with("openraft=off,"), "{level}");
        }
        for level in ["debug", "info,openraft=info", "info,leaseward_raft=trace"] {
            assert!(!directives(level).contains("=off"), "{level}");
        }
        for level in ["info", "debug"] {
            EnvFilter::try_new(directives(level)).expect("it is a filter");
        }
    }
}
