//! The key-value workload that the simulation and the chaos harness share: its requests, and what clients observe.
//! Pure.
//!
//! The workload is the only writer of a new store. Each transaction puts a unique value, so the watch events show which
//! requests took effect. Clients compact only what some watcher has received.

mod check;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use check::{check_calls, check_watches};

/// All keys, in order.
pub const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// A range that ends here includes every key.
pub const END: &str = "f";

/// The name of the lock that clients take through the Lock and Election services. Its keys are below [`END`].
pub const QUEUE: &str = "e/lock";

/// The revision of a new store.
pub const FIRST_REVISION: i64 = 1;

/// A key at one revision. A deletion has only `key` and `modified`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "these are the fields of etcd's `KeyValue`")]
pub struct Entry {
    pub key: String,
    pub value: String,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

/// A transaction. Both of its branches end with a read of all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// A key, and the revision at which it must have been modified last. Zero requires a missing key.
    pub compare: Option<(String, i64)>,
    /// The keys to put: at least one.
    pub puts: Vec<String>,
    /// A later key to delete.
    pub delete: Option<String>,
    /// The unique value.
    pub value: String,
    /// The lease of the puts, or zero.
    pub lease: i64,
}

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Reads all keys at this revision, or at the current one if it is zero.
    Read(i64),
    /// Runs a transaction.
    Write(Write),
}

impl Request {
    /// Draws the request that follows the response `last`. `random(n)` draws a number below `n`.
    pub fn draw(last: &Response, value: String, random: &mut impl FnMut(usize) -> usize) -> Self {
        match random(8) {
            0..3 => return Self::Read(0),
            3 => return Self::Read((last.revision - random(20) as i64).max(FIRST_REVISION)),
            _ => {}
        }
        // The last key is left to leases, so that it lasts until they end.
        let first = random(KEYS.len() - 1);
        let mut keys = KEYS[first..KEYS.len() - 1].iter().map(ToString::to_string);
        let modified = last.entries.iter().find(|entry| entry.key == KEYS[first]).map_or(0, |entry| entry.modified);
        Self::Write(Write {
            compare: (random(3) > 0).then(|| (KEYS[first].to_owned(), modified)),
            puts: keys.by_ref().take(1 + random(2)).collect(),
            delete: keys.next().filter(|_| random(2) == 0),
            value,
            lease: 0,
        })
    }

    /// Returns the request that takes a lock: it puts the last two keys with a lease, if the last one is missing.
    #[must_use]
    pub fn lock(value: String, lease: i64) -> Self {
        let [.., other, lock] = KEYS.map(str::to_owned);
        Self::Write(Write { compare: Some((lock.clone(), 0)), puts: vec![other, lock], delete: None, value, lease })
    }
}

/// The response to a [`Request`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// When it arrived.
    pub at: u64,
    /// The store's revision.
    pub revision: i64,
    /// Whether the request was a write whose comparison held.
    pub wrote: bool,
    /// The keys that were read.
    pub entries: Vec<Entry>,
}

/// The outcome of a request, as its client knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It has a response.
    Done(Response),
    /// It never takes effect.
    Refused,
    /// It may take effect at any later time.
    Unknown,
}

/// An observation by a client. Times are nanoseconds of one clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Observation {
    /// A request was sent.
    Call { sent: u64, request: Request, outcome: Outcome },
    /// A watcher of the keys below `end` advanced from the revision `after` to `until`.
    Events { at: u64, end: String, after: i64, until: i64, events: Vec<Entry> },
    /// A lease that is never revoked was granted or renewed. Its TTL, counted from the request, ends at `until`.
    Renewed { lease: i64, until: u64 },
    /// A client relied on [`QUEUE`] from the response until it gave the lock up, or its lease might have ended.
    Held { from: u64, until: u64, key: String },
    /// A lease had ended by this revision.
    Ended { lease: i64, revision: i64 },
}
