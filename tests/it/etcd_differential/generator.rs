//! Seeded random requests. They draw on few keys, values and leases, so that they collide often.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::endpoint::{Method, bytes, number};

/// In order. etcd's sort keeps ties in key order only for up to 12 keys.
const KEYS: [&[u8]; 11] = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a/2/x", b"a0", b"b", b"c", b"\xff", b"\xff\xff"];
const VALUES: [&[u8]; 5] = [b"", b"1", b"10", b"2", b"\xfb\xff\0"];
pub(super) const LEASES: [i64; 3] = [1, -2, i64::MAX];

pub(super) struct Generator {
    random: SmallRng,
    /// etcd's current revision.
    pub(super) revision: i64,
    /// etcd's compaction point.
    pub(super) compacted: i64,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: SmallRng::seed_from_u64(seed), revision: 1, compacted: 0 }
    }

    pub(super) fn observe(&mut self, response: &Value) {
        self.revision = self.revision.max(number(&response["header"]["revision"]));
    }

    pub(super) fn request(&mut self) -> (Method, Value) {
        let (method, request) = match self.random.random_range(0..100) {
            0..22 => (Method::Range, self.range()),
            22..44 => (Method::Put, self.put(false)),
            44..48 => (Method::Delete, self.delete()),
            48..84 => (Method::Txn, self.txn(2, true)),
            84..92 => (Method::Grant, json!({ "ID": self.pick(&LEASES), "TTL": self.pick(&[59, 60, 60, i64::MAX]) })),
            92..94 => (Method::Revoke, json!({ "ID": self.pick(&LEASES) })),
            94..99 => (Method::TimeToLive, json!({ "ID": self.pick(&LEASES), "keys": self.chance(80) })),
            _ => (Method::Leases, json!({})),
        };
        (method, if self.chance(30) { alternate_encoding(request) } else { request })
    }

    /// Returns a transaction that puts about half of the keys, and at least one, against their order.
    pub(super) fn refill(&mut self) -> Value {
        let mut success = Vec::new();
        for key in KEYS.into_iter().rev() {
            if success.is_empty() || self.chance(50) {
                success.push(json!({ "request_put": { "key": bytes(key), "value": self.value() } }));
            }
        }
        json!({ "success": success })
    }

    pub(super) fn compaction(&mut self) -> Value {
        json!({ "revision": self.any_revision(), "physical": self.chance(50) })
    }

    /// Returns the creation requests of one stream. None starts more than two revisions ahead.
    pub(super) fn watches(&mut self, count: i64) -> Vec<Value> {
        (0..count).map(|index| self.watch(index)).collect()
    }

    fn watch(&mut self, index: i64) -> Value {
        let starts = [0, 0, self.any_revision(), self.any_revision(), self.any_revision(), self.revision + 2];
        let start = self.pick(&starts);
        let mut watch = self.span();
        watch["start_revision"] = json!(start);
        // etcd keeps the ID of a compacted watch in use.
        let id = if (1..self.compacted).contains(&start) { 50 + index } else { self.pick(&[0, 0, 0, 1, 2]) };
        watch["watch_id"] = json!(id);
        if self.chance(30) {
            watch["filters"] = json!([self.pick(&["NOPUT", "NODELETE"])]);
        }
        self.flags(watch, &[("prev_kv", 50), ("fragment", 10), ("progress_notify", 10)])
    }

    fn range(&mut self) -> Value {
        let mut range = self.span();
        if self.chance(25) {
            range["revision"] = json!(self.any_revision());
        }
        for filter in ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"] {
            if self.chance(12) {
                range[filter] = json!(self.recent_revision());
            }
        }
        let order = self.pick(&["NONE", "ASCEND", "DESCEND"]);
        let target = self.pick(&["KEY", "KEY", "VERSION", "CREATE", "MOD", "VALUE"]);
        range["sort_order"] = json!(order);
        range["sort_target"] = json!(target);
        // Without an order, etcd applies the limit before it sorts.
        if order != "NONE" || target == "KEY" {
            range["limit"] = json!(self.pick(&[-1, 0, 0, 1, 1, 2, 4]));
        }
        self.flags(range, &[("keys_only", 20), ("count_only", 10), ("serializable", 20)])
    }

    fn put(&mut self, in_txn: bool) -> Value {
        let put = json!({ "key": bytes(self.pick(&KEYS)) });
        let mut put = self.flags(put, &[("prev_kv", 50), ("ignore_value", 8), ("ignore_lease", 8)]);
        let (sets_value, sets_lease) = (put["ignore_value"].is_null(), put["ignore_lease"].is_null());
        if sets_value || self.chance(10) {
            put["value"] = self.value();
        }
        // Outside a transaction, etcd reports a missing lease before a missing key.
        if (sets_value || in_txn) && self.chance(if sets_lease { 35 } else { 10 }) {
            put["lease"] = json!(self.pick(&LEASES));
        }
        put
    }

    fn delete(&mut self) -> Value {
        let delete = self.span();
        self.flags(delete, &[("prev_kv", 60)])
    }

    /// etcd's check for duplicate keys misses a range without an end.
    fn bounded_delete(&mut self) -> Value {
        let first = self.random.random_range(0..KEYS.len());
        let end = KEYS.get(first + self.pick(&[1, 2, 3, KEYS.len(), KEYS.len()])).copied().unwrap_or_default();
        json!({ "key": bytes(KEYS[first]), "range_end": bytes(end), "prev_kv": self.chance(60) })
    }

    fn txn(&mut self, depth: u32, may_delete: bool) -> Value {
        let compare: Vec<_> = (0..self.pick(&[0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        json!({ "compare": compare, "success": self.branch(depth, may_delete), "failure": self.branch(depth, may_delete) })
    }

    fn branch(&mut self, depth: u32, may_delete: bool) -> Vec<Value> {
        // etcd does not check a nested delete against the puts of an earlier nested transaction.
        let mut nested_may_delete = may_delete;
        (0..self.random.random_range(0..=2 + depth))
            .map(|_| match self.random.random_range(0..100) {
                0..35 => json!({ "request_put": self.put(true) }),
                35..50 if may_delete => json!({ "request_delete_range": self.bounded_delete() }),
                50..68 if depth > 0 => {
                    json!({ "request_txn": self.txn(depth - 1, std::mem::take(&mut nested_may_delete)) })
                }
                _ => json!({ "request_range": self.range() }),
            })
            .collect()
    }

    fn compare(&mut self) -> Value {
        let mut compare = if self.chance(40) { self.span() } else { json!({ "key": bytes(self.pick(&KEYS)) }) };
        let (target, field, operand) = match self.random.random_range(0..5) {
            0 => ("VERSION", "version", json!(self.pick(&[-1, 0, 1, 2, 3]))),
            1 => ("CREATE", "create_revision", json!(self.recent_revision())),
            2 => ("MOD", "mod_revision", json!(self.recent_revision())),
            3 => ("LEASE", "lease", json!(self.pick(&LEASES))),
            _ => ("VALUE", "value", self.value()),
        };
        // An operand that is absent, or belongs to another target, counts as zero.
        compare["target"] = json!(if self.chance(5) { "MOD" } else { target });
        if self.chance(80) {
            compare[field] = operand;
        }
        compare["result"] = json!(self.pick(&["EQUAL", "NOT_EQUAL", "GREATER", "LESS"]));
        compare
    }

    /// Returns one key, a range, an empty range, or all keys from one on.
    fn span(&mut self) -> Value {
        let (a, b) = (self.pick(&KEYS), self.pick(&KEYS));
        let (key, end): (&[u8], &[u8]) = match self.random.random_range(0..10) {
            0..2 => (a, &[]),
            2..6 => (a.min(b), a.max(b)),
            6 => (a, b),
            _ => (a.min(b), &[0]),
        };
        json!({ "key": bytes(key), "range_end": bytes(end) })
    }

    /// Returns a revision within the history, at one of its ends, or just outside it.
    fn any_revision(&mut self) -> i64 {
        let (first, last) = (self.compacted, self.revision);
        let edge = self.pick(&[first - 1, first, first + 1, last, last + 1]);
        let revision = if self.chance(50) { edge } else { self.random.random_range(first..=last) };
        revision.max(1)
    }

    fn recent_revision(&mut self) -> i64 {
        self.revision + 1 - self.random.random_range(0..10_i64)
    }

    fn value(&mut self) -> Value {
        bytes(self.pick(&VALUES))
    }

    /// Sets each flag with its probability in percent.
    fn flags(&mut self, mut request: Value, flags: &[(&str, u32)]) -> Value {
        for &(flag, percent) in flags {
            if self.chance(percent) {
                request[flag] = json!(true);
            }
        }
        request
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }
}

/// Returns the same request with keys in camel case and integers as strings.
fn alternate_encoding(request: Value) -> Value {
    let camel_case = |key: &str| {
        let words = key.split('_').map(str::to_owned);
        words.reduce(|name, word| format!("{name}{}{}", word[..1].to_uppercase(), &word[1..])).unwrap()
    };
    match request {
        Value::Number(integer) => json!(integer.to_string()),
        Value::Array(items) => items.into_iter().map(alternate_encoding).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (camel_case(&key), alternate_encoding(value))).collect()
        }
        other => other,
    }
}
