//! Encodes control script requests and parses the responses. Does no I/O.
//!
//! A request is a small script on the standard input of a remote `sh -s`. The SSH command is therefore constant, which
//! suits a forced command, and exposes no values in the process list.
//!
//! Invariants:
//! - A response is the text between two lines with the request's nonce, whatever the login prints.
//! - A truncated script does nothing.

use std::collections::BTreeMap;

use leaseward_state::{Code, Failure};

use crate::limits::{CONTROL_OUTPUT_BYTES_MAX, LOGIN_OUTPUT_BYTES_MAX};
use crate::remote::sentinel::find;

/// The command that runs on the remote machine.
pub(crate) const SHELL: &str = "sh -s";

/// What a control script is asked to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    /// Start the server in the background. Exit code 0 means that it was started.
    Start,
    /// Ask the server to stop.
    Stop,
    /// Kill every process of the server.
    Kill,
    /// Print the server's state as the first line.
    Status,
}

impl Verb {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Kill => "kill",
            Self::Status => "status",
        }
    }
}

/// A command to run on the remote machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScriptRequest<'a> {
    /// The program and its arguments. Empty for a request that only checks whether the machine responds.
    pub(crate) argv: Vec<&'a str>,
    /// The program's environment.
    pub(crate) environment: &'a BTreeMap<String, String>,
}

/// The name of an environment variable that a shell cannot export.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: environment variable name {0:?} is not valid in a shell; rename it", code = Code::BadVariableName)]
pub(crate) struct BadVariable(String);

impl ScriptRequest<'_> {
    /// Returns the shell script for this request. `nonce` must be random.
    ///
    /// # Errors
    /// [`BadVariable`] for a name that is not valid in a shell.
    pub(crate) fn script(&self, nonce: &str) -> Result<String, BadVariable> {
        let mut exports = String::new();
        for (name, value) in self.environment {
            if !is_variable(name) {
                return Err(BadVariable(name.clone()));
            }
            exports.push_str(&format!("export {name}={}\n", quoted(value)));
        }
        let argv: Vec<String> = self.argv.iter().map(|word| quoted(word)).collect();
        let run = if argv.is_empty() { ":".to_owned() } else { format!("exec {}", argv.join(" ")) };
        // The braces make the shell read the whole script before it runs any of it.
        Ok(format!(
            "{{\n\
             printf '\\n%s\\n' '{begin}'\n\
             cat /proc/sys/kernel/random/boot_id 2>/dev/null || echo -\n\
             (\n{exports}{run}\n) </dev/null 2>&1\n\
             printf '\\n%s %s-----\\n' '{end}' \"$?\"\n\
             exit 0\n\
             }}\n",
            begin = begin(nonce).trim_end(),
            end = end(nonce).trim_end(),
        ))
    }
}

fn begin(nonce: &str) -> String {
    format!("-----LEASEWARD BEGIN {nonce}-----\n")
}

fn end(nonce: &str) -> String {
    format!("-----LEASEWARD END {nonce} ")
}

pub(super) fn is_variable(name: &str) -> bool {
    !name.starts_with(|c: char| c.is_ascii_digit())
        && !name.is_empty()
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Quotes a word, so that a shell takes it literally.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// The result of a remote command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScriptResponse {
    /// The remote machine's boot ID, or `-` if it has none.
    pub(crate) boot_id: String,
    /// What the script printed.
    pub(crate) text: String,
    /// The script's exit code.
    pub(crate) exit: i32,
}

/// Extracts a response from the output of `ssh`.
#[derive(Debug)]
pub(crate) struct ResponseParser {
    begin: Vec<u8>,
    end: Vec<u8>,
    seen: Vec<u8>,
}

impl ResponseParser {
    pub(crate) fn new(nonce: &str) -> Self {
        let end = format!("\n{}", end(nonce));
        Self { begin: begin(nonce).into_bytes(), end: end.into_bytes(), seen: Vec::new() }
    }

    /// Consumes the next chunk of output. Returns the response once it is complete.
    ///
    /// # Errors
    /// If the output exceeds its size limit.
    pub(crate) fn feed(&mut self, chunk: &[u8]) -> Result<Option<ScriptResponse>, String> {
        self.seen.extend_from_slice(chunk);
        let begin = find(&self.seen, &self.begin);
        if let Some(response) = begin.and_then(|at| self.parse_response(&self.seen[at + self.begin.len()..])) {
            return Ok(Some(response));
        }
        let (size, limit) = match begin {
            Some(at) => (self.seen.len() - at, CONTROL_OUTPUT_BYTES_MAX),
            None => (self.seen.len(), LOGIN_OUTPUT_BYTES_MAX),
        };
        if size > limit {
            return Err(format!(
                "{}: ssh output exceeded {limit} bytes without a complete response",
                Code::ControlScriptTimeout
            ));
        }
        Ok(None)
    }

    fn parse_response(&self, rest: &[u8]) -> Option<ScriptResponse> {
        let at = find(rest, &self.end)?;
        let exit = rest[at + self.end.len()..].strip_suffix(b"-----\n").or_else(|| {
            let tail = &rest[at + self.end.len()..];
            find(tail, b"-----\n").map(|to| &tail[..to])
        })?;
        let exit = std::str::from_utf8(exit).ok()?.parse().ok()?;
        let text = String::from_utf8_lossy(&rest[..at]).into_owned();
        let (boot_id, text) = text.split_once('\n').unwrap_or((&text, ""));
        Some(ScriptResponse { boot_id: boot_id.trim().to_owned(), text: text.to_owned(), exit })
    }

    /// Returns the end of the output so far, for an error message.
    pub(crate) fn noise(&self) -> String {
        crate::remote::sentinel::tail_line(&self.seen)
    }
}

/// A server's state, as its control script reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    /// The server is starting.
    Starting,
    /// The server is running.
    Running,
    /// The server is stopping.
    Stopping,
    /// No process of the server is alive.
    Stopped,
    /// The server has failed, and some of its processes may be alive.
    Unhealthy(String),
}

/// Parses the first line of a `status` response. WebLogic's format (`RUNNING:Y:N`) is accepted too.
///
/// # Errors
/// If the script failed or printed an unknown state. The server's state is then unknown.
pub(crate) fn state(response: &ScriptResponse) -> Result<State, Failure> {
    let first = response.text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    let word = first.split(':').next().unwrap_or_default().trim().to_ascii_uppercase();
    let failed = |cause: &str| {
        Err(Failure::coded(Code::ControlScriptOutput, format_args!("control script `status` {cause}"))
            .with_output(first))
    };
    if response.exit != 0 {
        return failed(&format!("exited with {}", response.exit));
    }
    match word.as_str() {
        "STARTING" | "STANDBY" | "ADMIN" | "RESUMING" => Ok(State::Starting),
        "RUNNING" => Ok(State::Running),
        "STOPPING" | "SHUTTING_DOWN" | "FORCE_SHUTTING_DOWN" | "SUSPENDING" => Ok(State::Stopping),
        // `FAILED_NOT_RESTARTABLE` is WebLogic's state for a server that has exited and will not be restarted.
        "STOPPED" | "SHUTDOWN" | "FAILED_NOT_RESTARTABLE" => Ok(State::Stopped),
        "FAILED" | "UNHEALTHY" => Ok(State::Unhealthy(first.to_owned())),
        _ => failed("printed an unknown state"),
    }
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
