//! Client operation histories and their consistency checkers.
//!
//! All times come from one clock ([`crate::stamps::boot_ns`]), so they are comparable. A record holds only what its
//! client knows. An operation without a response is `unknown`: it may take effect at any time after its invocation, or
//! never. Checkers are pure, and each is tested against invalid histories.

pub mod converge;
pub mod judge;
pub mod lease;
pub mod linear;
pub mod once;
pub mod sets;
pub mod watch;

#[cfg(test)]
mod bad_tests;
#[cfg(test)]
mod random_tests;

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How an operation ended, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It is done.
    Ok,
    /// It is not done, and never will be.
    Failed,
    /// The client received no outcome.
    Unknown,
}

/// One operation, one observation or one fault: a line of a history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The kind of operation: one of [`op`].
    pub op: String,
    /// The client's number. Each client runs one operation at a time.
    pub client: u32,
    /// On which host, or in which role.
    pub process: String,
    /// To what: a lease, a set, a server, a resource.
    pub object: String,
    /// When it began, in nanoseconds of the boot clock.
    pub invoke: u64,
    /// When its client knew the outcome, or the observation ended.
    #[serde(rename = "return", default, skip_serializing_if = "Option::is_none")]
    pub ret: Option<u64>,
    /// The request.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub input: Value,
    /// The response.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub output: Value,
    /// How it ended.
    pub outcome: Outcome,
    /// The revision that the response reflects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The kinds of records.
pub mod op {
    /// Publishes versions of one or more sets, all or none.
    pub const WRITE: &str = "write";
    /// Reads the newest version of a set.
    pub const READ: &str = "read";
    /// Publishes under a key, again and again until it is known to be done.
    pub const ONCE: &str = "once";
    /// A watcher received a version.
    pub const EVENT: &str = "event";
    /// A watcher was notified that it missed events, and starts over.
    pub const GAP: &str = "gap";
    /// A client considered its lease valid, from its first successful check to its last.
    pub const HOLD: &str = "hold";
    /// A resource took an effect, under a token.
    pub const EFFECT: &str = "effect";
    /// An element was added to a set that a lease guards.
    pub const ADD: &str = "add";
    /// The final elements of such a set.
    pub const FINAL: &str = "final";
    /// A server executed, from its first instruction to its last.
    pub const INSTANCE: &str = "life";
    /// A reader read a set on a member's disk.
    pub const DISK: &str = "disk";
    /// Reads keys.
    pub const KEY_READ: &str = "key-read";
    /// Runs a transaction on keys.
    pub const KEY_WRITE: &str = "key-write";
    /// A watcher of keys received events or progress.
    pub const KEY_EVENT: &str = "key-event";
    /// Grants, renews or revokes a lease of keys.
    pub const KEY_LEASE: &str = "key-lease";
    /// The object of those four. Their output is a [`leaseward_test_support::keys::Observation`].
    pub const KEYS: &str = "keys";
    /// Something was broken, from here to there.
    pub const FAULT: &str = "fault";
    /// The object of a fault: a disk was rolled back.
    pub const LOST_FSYNC: &str = "lost-fsync";
    /// The object of a fault: a host lost power, and its unsynced writes with it.
    pub const POWER: &str = "power";
}

impl Record {
    /// Returns the record of an operation that has begun, with an unknown outcome.
    #[must_use]
    pub fn begin(op: &str, client: u32, process: &str, object: &str, invoke: u64) -> Self {
        Self {
            op: op.to_owned(),
            client,
            process: process.to_owned(),
            object: object.to_owned(),
            invoke,
            ret: None,
            input: Value::Null,
            output: Value::Null,
            outcome: Outcome::Unknown,
            revision: None,
        }
    }

    /// Sets the operation's input.
    #[must_use]
    pub fn with_input(mut self, input: Value) -> Self {
        self.input = input;
        self
    }

    /// Marks it as successful.
    #[must_use]
    pub fn done(mut self, ret: u64, output: Value) -> Self {
        (self.ret, self.output, self.outcome) = (Some(ret), output, Outcome::Ok);
        self
    }

    /// Marks it as certainly without effect.
    #[must_use]
    pub fn failed(mut self, ret: u64, output: Value) -> Self {
        (self.ret, self.output, self.outcome) = (Some(ret), output, Outcome::Failed);
        self
    }

    /// Adds the revision that the response reflects.
    #[must_use]
    pub fn at(mut self, revision: Option<u64>) -> Self {
        self.revision = revision;
        self
    }

    /// Returns a number from the response.
    #[must_use]
    pub fn number(&self, key: &str) -> Option<u64> {
        number(&self.output[key])
    }

    /// Returns a text from the response.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<&str> {
        self.output[key].as_str()
    }
}

/// Reads a number that may be written as text, because revisions and tokens can exceed a JSON number's precision.
#[must_use]
pub fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// A history that is being written: one line of JSON for each record. Clones write into the same.
#[derive(Debug, Clone)]
pub struct History {
    path: PathBuf,
    shared: Arc<Mutex<(BufWriter<File>, Vec<Record>)>>,
}

impl History {
    /// Begins a history in this file.
    ///
    /// # Errors
    /// An I/O error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let file = BufWriter::new(File::create(path)?);
        Ok(Self { path: path.to_owned(), shared: Arc::new(Mutex::new((file, Vec::new()))) })
    }

    /// Returns the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Adds a record. One that cannot be written ends the run: a history with holes proves nothing.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn add(&self, record: Record) {
        let mut shared = self.shared.lock().expect("no holder of this lock panics");
        let line = serde_json::to_string(&record).expect("plain text and numbers");
        writeln!(shared.0, "{line}").expect("the history is written");
        shared.1.push(record);
    }

    /// Returns the records so far, all of which are in the file then.
    ///
    /// # Panics
    /// If they cannot be written.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        let mut shared = self.shared.lock().expect("no holder of this lock panics");
        shared.0.flush().expect("the history is written");
        shared.1.clone()
    }
}

/// Reads a history.
///
/// # Errors
/// An I/O error, or a line that is not a record.
pub fn read(path: &Path) -> io::Result<Vec<Record>> {
    let lines = BufReader::new(File::open(path)?).lines();
    lines.map(|line| serde_json::from_str(&line?).map_err(io::Error::other)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn records_round_trip() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("history.jsonl");
        let history = History::create(&path).expect("it can be written");
        let open = Record::begin(op::WRITE, 3, "c1", "r0", 10).with_input(json!({ "value": "x" }));
        history.add(open.clone());
        history.add(open.done(12, json!({ "version": "7" })).at(Some(44)));
        let read = read(&path);
        assert!(read.is_err() || read.is_ok_and(|some| some.len() < 2), "nothing is promised before it is flushed");
        let records = history.records();
        assert_eq!(super::read(&path).expect("it can be read"), records);
        assert_eq!((records[0].outcome, records[0].ret), (Outcome::Unknown, None));
        assert_eq!((records[1].number("version"), records[1].revision), (Some(7), Some(44)));
    }
}
