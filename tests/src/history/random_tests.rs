//! Random valid histories must pass. When one guarantee is violated, its checker must detect that.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::judge::{Expected, judge, lease_set};
use super::linear::{self, SearchResult};
use super::sets::{self, Sets};
use super::{Outcome, Record, op};

const SETS: [&str; 2] = ["r", "s"];

/// A cluster that applies each operation at one instant between its request and its response.
struct CorrectCluster {
    random: SmallRng,
    now: u64,
    revision: u64,
    sets: BTreeMap<&'static str, (u64, String)>,
    events: Vec<Value>,
    records: Vec<Record>,
}

impl CorrectCluster {
    /// Returns a history, and what must be so at its end.
    fn history(seed: u64) -> (Vec<Record>, Expected) {
        let random = SmallRng::seed_from_u64(seed);
        let mut cluster =
            Self { random, now: 1_000, revision: 5, sets: BTreeMap::new(), events: Vec::new(), records: Vec::new() };
        for i in 0..60 {
            cluster.operation(i);
        }
        cluster.leases();
        cluster.watchers();
        cluster.disks();
        (cluster.records, Expected { members: vec!["h1".into(), "h2".into()], healed: Some("r".into()) })
    }

    fn operation(&mut self, i: u32) {
        self.now += self.random.random_range(1..20);
        // Operations overlap, as each may begin long before its moment and end long after.
        let (invoke, ret) = (self.now - self.random.random_range(0..60), self.now + self.random.random_range(0..60));
        let set = SETS[self.random.random_range(0..2)];
        if self.random.random_bool(0.4) {
            let (version, value) = self.sets.get(set).cloned().unwrap_or_default();
            let read = Record::begin(op::READ, i, "c", set, invoke);
            self.records.push(read.done(ret, json!({ "version": version, "value": value })).at(Some(self.revision)));
            return;
        }
        let value = format!("w{i}");
        let is_once = self.random.random_bool(0.3);
        let chosen = if is_once || self.random.random_bool(0.7) { vec![set] } else { SETS.to_vec() };
        let heads: Vec<u64> = chosen.iter().map(|set| self.sets.get(set).map_or(0, |head| head.0)).collect();
        let refused = !is_once && chosen.len() == 1 && self.random.random_bool(0.2);
        let parts = chosen.iter().zip(&heads).map(|(set, head)| match is_once {
            true => json!({ "set": set }),
            false => json!({ "set": set, "upon": head + u64::from(refused) }),
        });
        let parts: Vec<Value> = parts.collect();
        let record = Record::begin(if is_once { op::ONCE } else { op::WRITE }, i, "c", chosen[0], invoke);
        let record = record.with_input(json!({ "sets": parts, "value": value }));
        if refused {
            self.records.push(record.failed(ret, json!({ "current": heads[0] })));
            return;
        }
        let is_unknown = self.random.random_bool(0.15);
        if is_unknown && self.random.random_bool(0.5) {
            self.records.push(record);
            return;
        }
        self.revision += self.random.random_range(1..3);
        let mut versions = Vec::new();
        for (part, (set, head)) in chosen.iter().zip(&heads).enumerate() {
            versions.push(head + 1);
            self.sets.insert(set, (head + 1, value.clone()));
            let event =
                json!({ "revision": self.revision, "part": part, "set": set, "version": head + 1, "value": value });
            self.events.push(event);
        }
        let revision = Some(self.revision);
        self.records.push(match is_unknown {
            true => record,
            false => record.done(ret, json!({ "versions": versions })).at(revision),
        });
    }

    fn watchers(&mut self) {
        for watcher in ["w1", "w2"] {
            let mut after = 0;
            let mut left = self.events.as_slice();
            while !left.is_empty() {
                let mut count = self.random.random_range(1..=left.len());
                // Whole entries only.
                while count < left.len() && left[count]["revision"] == left[count - 1]["revision"] {
                    count += 1;
                }
                let (batch, rest) = left.split_at(count);
                let until = batch[count - 1]["revision"].as_u64().expect("a number");
                let record = Record::begin(op::EVENT, 0, watcher, "", self.now);
                let record = record.with_input(json!({ "after": after })).done(self.now, json!({ "events": batch }));
                self.records.push(record.at(Some(until)));
                (after, left) = (until, rest);
            }
        }
    }

    fn leases(&mut self) {
        let mut elements = Vec::new();
        for client in 0..20 {
            self.revision += self.random.random_range(1..5);
            let token = self.revision;
            let from = self.now + self.random.random_range(1..5);
            let to = from + self.random.random_range(0..50);
            let kind = [op::HOLD, op::INSTANCE][client as usize % 2];
            let object = ["job", "pay"][client as usize % 2];
            let set = lease_set(object);
            self.events.push(json!({ "revision": token, "part": 0, "set": set, "version": token, "value": "c" }));
            let hold = Record::begin(kind, client, "c", object, from);
            self.records.push(hold.done(to, json!({ "token": token.to_string() })));
            let effect = Record::begin(op::EFFECT, client, "c", "guarded", from);
            self.records.push(effect.done(to, json!({ "token": token })));
            let add = Record::begin(op::ADD, client, "c", "set", from).with_input(json!({ "element": client }));
            elements.push(client);
            self.records.push(add.done(to, Value::Null));
            self.now = to;
        }
        let last = Record::begin(op::FINAL, 0, "c", "set", self.now);
        self.records.push(last.done(self.now, json!({ "elements": elements })));
    }

    fn disks(&mut self) {
        let set_events: Vec<Value> = self.events.iter().filter(|event| event["set"] == "r").cloned().collect();
        for member in ["h1", "h2"] {
            for (i, event) in set_events.iter().enumerate() {
                // Members may leave out what is no longer the newest.
                if i + 1 < set_events.len() && self.random.random_bool(0.3) {
                    continue;
                }
                self.now += 1;
                let disk = Record::begin(op::DISK, 0, member, "r", self.now);
                self.records.push(disk.done(self.now, json!({ "values": [event["value"]] })));
            }
        }
    }
}

/// A mutation that violates one guarantee. Returns false if this history has no place for it.
type Mutation = fn(&mut Vec<Record>, &mut SmallRng) -> bool;

fn pick(records: &[Record], random: &mut SmallRng, fits: impl Fn(&Record) -> bool) -> Option<usize> {
    let indexes: Vec<usize> = (0..records.len()).filter(|i| fits(&records[*i])).collect();
    indexes.choose(random).copied()
}

const MUTATIONS: &[(&str, &str, Mutation)] = &[
    ("a read of an older version", "linearizable", |records, random| {
        let fits = |record: &Record| record.op == op::READ && record.number("version") > Some(1);
        let Some(i) = pick(records, random, fits) else { return false };
        let older = records[i].number("version").expect("it has one") - 1;
        records[i].output["version"] = json!(older);
        true
    }),
    ("a read that returns before the write that it saw is invoked", "linearizable", |records, random| {
        let last_write = records.iter().rfind(|record| record.op == op::WRITE && record.revision.is_some());
        let Some(write) = last_write.cloned() else { return false };
        let read = Record::begin(op::READ, 99, "c", "r", 0);
        let Some(observed) = pick(records, random, |record| record.op == op::READ && record.revision >= write.revision)
        else {
            return false;
        };
        let output = records[observed].output.clone();
        let object = records[observed].object.clone();
        let revision = records[observed].revision;
        records.push(Record { object, ..read.done(1, output).at(revision) });
        true
    }),
    ("a write that is acknowledged under another version", "linearizable", |records, random| {
        let fits = |record: &Record| record.op == op::WRITE && record.outcome == Outcome::Ok;
        let Some(i) = pick(records, random, fits) else { return false };
        records[i].output["versions"][0] = json!(77);
        true
    }),
    ("a belief that lasts too long", "exclusive", |records, random| {
        let last = records.iter().rposition(|record| record.op == op::HOLD).expect("there are holds");
        let fits = |record: &Record| record.op == op::HOLD;
        let Some(i) = pick(&records[..last], random, fits) else { return false };
        let next = records[i + 1..].iter().find(|record| record.op == op::HOLD).expect("one follows").invoke;
        records[i].ret = Some(next);
        true
    }),
    ("a server that runs too long", "exclusive", |records, random| {
        let last = records.iter().rposition(|record| record.op == op::INSTANCE).expect("there are instances");
        let Some(i) = pick(&records[..last], random, |record| record.op == op::INSTANCE) else { return false };
        let next = records[i + 1..].iter().find(|record| record.op == op::INSTANCE).expect("one follows").invoke;
        records[i].ret = Some(next + 1);
        true
    }),
    ("a token that is smaller", "tokens", |records, random| {
        let first = records.iter().position(|record| record.op == op::HOLD).expect("there are holds");
        let fits = |record: &Record| record.op == op::HOLD;
        let Some(i) = pick(&records[first + 1..], random, fits) else { return false };
        records[first + 1 + i].output["token"] = json!(1);
        true
    }),
    ("an old token that is taken", "guarded", |records, random| {
        let first = records.iter().position(|record| record.op == op::EFFECT).expect("there are effects");
        let Some(i) = pick(&records[first + 1..], random, |record| record.op == op::EFFECT) else { return false };
        records[first + 1 + i].output["token"] = json!(1);
        true
    }),
    ("an element that is lost", "lock-set", |records, random| {
        let last = records.iter().position(|record| record.op == op::FINAL).expect("there is an end");
        let elements = records[last].output["elements"].as_array_mut().expect("a list");
        elements.remove(random.random_range(0..elements.len()));
        true
    }),
    ("a request that counts twice", "once", |records, random| {
        let ok = |record: &Record| record.op == op::ONCE && record.outcome == Outcome::Ok;
        let Some(i) = pick(records, random, ok) else { return false };
        let value = records[i].input["value"].clone();
        let event = json!({ "revision": 9_000, "part": 0, "set": "r", "version": 9_000, "value": value });
        let delivery = Record::begin(op::EVENT, 0, "w1", "", 0).with_input(json!({ "after": 0 }));
        records.push(delivery.done(0, json!({ "events": [event] })).at(Some(9_000)));
        true
    }),
    ("a request whose effect is missing", "once", |records, random| {
        let unknown = |record: &Record| record.op == op::ONCE;
        let Some(i) = pick(records, random, unknown) else { return false };
        records[i].input["value"] = json!("never");
        records[i].outcome = Outcome::Ok;
        true
    }),
    ("an event that a watcher misses", "watch", |records, random| {
        let Some(i) = pick(records, random, |record| record.op == op::EVENT) else { return false };
        let events = records[i].output["events"].as_array_mut().expect("a list");
        events.remove(random.random_range(0..events.len()));
        true
    }),
    ("a grant that no watcher receives", "watch", |records, random| {
        let Some(i) = pick(records, random, |record| record.op == op::HOLD) else { return false };
        let token = records[i].number("token");
        for delivery in records.iter_mut().filter(|record| record.op == op::EVENT) {
            let events = delivery.output["events"].as_array_mut().expect("a list");
            events.retain(|event| event["set"] != "lease job" || event["version"].as_u64() != token);
        }
        true
    }),
    ("an event that comes twice", "watch", |records, random| {
        let Some(i) = pick(records, random, |record| record.op == op::EVENT) else { return false };
        let events = records[i].output["events"].as_array_mut().expect("a list");
        let duplicate = events[random.random_range(0..events.len())].clone();
        events.push(duplicate);
        true
    }),
    ("a torn tree", "converge", |records, random| {
        let Some(i) = pick(records, random, |record| record.op == op::DISK) else { return false };
        records[i].output["values"].as_array_mut().expect("a list").push(json!("w0"));
        true
    }),
    ("a member that stays behind", "converge", |records, _| {
        let observed = records.iter().filter(|record| record.op == op::DISK && record.process == "h2").count();
        let last = records.iter().rposition(|record| record.op == op::DISK).expect("there are disks");
        records.remove(last);
        observed > 0
    }),
];

#[test]
fn histories_of_a_good_cluster_pass() {
    for seed in 0..300 {
        let (records, expected) = CorrectCluster::history(seed);
        assert_eq!(judge(&records, &expected), [], "seed {seed}");
    }
}

#[test]
fn every_mutation_is_detected() {
    for (description, checker, mutate) in MUTATIONS {
        let mut broken = 0;
        for seed in 0..100 {
            let (mut records, expected) = CorrectCluster::history(seed);
            if !mutate(&mut records, &mut SmallRng::seed_from_u64(seed)) {
                continue;
            }
            broken += 1;
            let found = judge(&records, &expected);
            assert!(found.iter().any(|anomaly| anomaly.checker == *checker), "seed {seed}: {description}: {found:?}");
        }
        assert!(broken > 50, "{description} fits only {broken} of a hundred histories");
    }
}

/// Both checkers agree, even on invalid histories. The search needs no revisions.
#[test]
fn the_search_agrees_with_the_revisions() {
    let (mut orders, mut none) = (0, 0);
    for seed in 0..400 {
        let (mut records, _) = CorrectCluster::history(seed);
        records.truncate(14);
        let mut random = SmallRng::seed_from_u64(seed);
        if seed % 2 == 0
            && let Some(i) = pick(&records, &mut random, |record| record.op == op::READ)
        {
            records[i].output =
                json!({ "version": random.random_range(0..4), "value": format!("w{}", random.random_range(0..14)) });
        }
        // Leave out the unacknowledged writes whose revision no client learned.
        records.retain(|record| record.outcome != Outcome::Unknown || record.op == op::READ);
        let ops = sets::operations(&records, &[]);
        let by_revision = linear::by_revision::<Sets>(&ops);
        let found = linear::search::<Sets>(&ops, 1_000_000);
        assert_ne!(found, SearchResult::Unknown, "seed {seed}");
        // The revisions may name one order where another one would do; never the other way round.
        assert!(by_revision.is_err() || found == SearchResult::Order, "seed {seed}: {found:?}");
        *(if found == SearchResult::Order { &mut orders } else { &mut none }) += 1;
        if seed % 2 == 1 && by_revision.is_ok() {
            assert_eq!(found, SearchResult::Order, "seed {seed}");
        }
    }
    assert!(orders > 100 && none > 50, "{orders} with an order, {none} without");
}
