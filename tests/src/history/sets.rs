//! Models config sets as registers. A write atomically publishes versions of several sets, conditional on the versions
//! that it names. A read returns one set's newest version.
//!
//! Each write has a unique value, so a read identifies the write that it observed.

use std::collections::BTreeMap;

use super::linear::{self, Model, Op};
use super::watch::Event;
use super::{Outcome, Record, number, op};

/// One set of a write.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Part {
    /// The set.
    pub set: String,
    /// The version that it must have; `None`: whatever it has.
    pub if_version: Option<u64>,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum In {
    /// The newest version of a set.
    Read(String),
    /// All of these sets get this value, or none of them.
    Write(Vec<Part>, String),
}

/// A response.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Out {
    /// The newest version and its value; version 0 if there is none.
    Newest(u64, String),
    /// The new versions, in the order of the sets.
    Versions(Vec<u64>),
}

/// Config sets.
#[derive(Debug)]
pub struct Sets;

/// An operation on config sets.
pub type SetOp = Op<In, Out>;

impl Model for Sets {
    type In = In;
    type Out = Out;
    /// The newest version of each set, and its value.
    type State = BTreeMap<String, (u64, String)>;

    fn first() -> Self::State {
        BTreeMap::new()
    }

    fn step(state: &Self::State, input: &In, output: Option<&Out>) -> Option<Self::State> {
        let newest = |set: &str| state.get(set).cloned().unwrap_or_default();
        match (input, output) {
            (In::Read(_), None) => Some(state.clone()),
            (In::Read(set), Some(Out::Newest(version, value))) => {
                let (current_version, current_value) = newest(set);
                (current_version == *version && (current_version == 0 || current_value == *value))
                    .then(|| state.clone())
            }
            (In::Write(parts, value), output) => {
                if parts.iter().any(|part| part.if_version.is_some_and(|if_version| if_version != newest(&part.set).0))
                {
                    // The write is refused, so any successful response is wrong.
                    return output.is_none().then(|| state.clone());
                }
                let mut after = state.clone();
                let mut versions = Vec::new();
                for part in parts {
                    let version = newest(&part.set).0 + 1;
                    versions.push(version);
                    after.insert(part.set.clone(), (version, value.clone()));
                }
                match output {
                    Some(Out::Versions(reported)) => (*reported == versions).then_some(after),
                    Some(Out::Newest(..)) => None,
                    None => Some(after),
                }
            }
            (In::Read(_), Some(Out::Versions(_))) => None,
        }
    }

    fn is_read(input: &In) -> bool {
        matches!(input, In::Read(_))
    }
}

/// A write that was refused because a set had another version than it named.
#[derive(Debug, Clone)]
struct Refused {
    set: String,
    if_version: u64,
    /// The version that the refusal names.
    current: u64,
    invoke: u64,
    ret: u64,
}

/// Checks reads, writes and transactions. If a write's outcome is unknown, the event history shows whether it took
/// effect.
#[must_use]
pub fn check(records: &[Record], event_history: &[Event]) -> Vec<String> {
    let ops = operations(records, event_history);
    let mut violations: Vec<String> = linear::by_revision::<Sets>(&ops).err().into_iter().collect();
    violations.extend(refusals(records).iter().filter_map(|refused| check_refusal(refused, &ops)));
    let failed = records.iter().filter(|record| record.op == op::WRITE && record.outcome == Outcome::Failed);
    for value in failed.filter_map(|record| record.input["value"].as_str()) {
        violations.extend(event_history.iter().find(|event| event.value == value).map(|event| {
            format!("{value} was refused, and is v{} of {} since revision {}", event.version, event.set, event.revision)
        }));
    }
    violations
}

/// Returns the operations of a history.
#[must_use]
pub fn operations(records: &[Record], event_history: &[Event]) -> Vec<SetOp> {
    let mut effects: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in event_history {
        effects.entry(&event.value).or_default().push(event);
    }
    let operation = |record: &Record| {
        let (input, output) = match record.op.as_str() {
            op::READ => {
                let value = record.text("value").unwrap_or_default().to_owned();
                (In::Read(record.object.clone()), record.number("version").map(|version| Out::Newest(version, value)))
            }
            op::WRITE | op::ONCE => {
                let value = record.input["value"].as_str()?;
                let versions = record.output["versions"].as_array();
                let versions = versions.map(|versions| Out::Versions(versions.iter().filter_map(number).collect()));
                (In::Write(parts(record), value.to_owned()), versions)
            }
            _ => return None,
        };
        let has_no_effect = match (&input, record.outcome) {
            (_, Outcome::Ok) => false,
            (In::Read(_), _) => true,
            (In::Write(_, value), outcome) => outcome == Outcome::Failed && !effects.contains_key(value.as_str()),
        };
        let mut op = Op {
            client: record.client,
            invoke: record.invoke,
            ret: record.ret,
            input,
            output,
            revision: record.revision,
        };
        if record.outcome != Outcome::Ok {
            (op.ret, op.output, op.revision) = (None, None, None);
        }
        // The event history shows whether a write took effect, and as which versions, even if it was reported as
        // failed.
        if let (In::Write(parts, value), None) = (&op.input, op.revision)
            && let Some(events) = effects.get(value.as_str())
        {
            let version =
                |part: &Part| events.iter().find(|event| event.set == part.set).map_or(0, |event| event.version);
            op.revision = events.first().map(|event| event.revision);
            op.output = Some(Out::Versions(parts.iter().map(version).collect()));
        }
        (!has_no_effect).then_some(op)
    };
    records.iter().filter_map(operation).collect()
}

fn parts(record: &Record) -> Vec<Part> {
    let sets = record.input["sets"].as_array().into_iter().flatten();
    let part = |part: &serde_json::Value| {
        Some(Part { set: part["set"].as_str()?.to_owned(), if_version: number(&part["upon"]) })
    };
    sets.filter_map(part).collect()
}

fn refusals(records: &[Record]) -> Vec<Refused> {
    let writes = records.iter().filter(|record| record.op == op::WRITE && record.outcome == Outcome::Failed);
    let refused = |record: &Record| {
        // The refusal of a transaction does not name the set.
        let [Part { set, if_version: Some(if_version) }] = &parts(record)[..] else { return None };
        let (current, ret) = (record.number("current")?, record.ret?);
        Some(Refused { set: set.clone(), if_version: *if_version, current, invoke: record.invoke, ret })
    };
    writes.filter_map(refused).collect()
}

/// Returns why a refusal cannot have been right.
fn check_refusal(refused: &Refused, ops: &[SetOp]) -> Option<String> {
    let Refused { set, if_version, current, invoke, ret } = refused;
    let write_of = |target_version: u64| {
        ops.iter().find(|op| match (&op.input, &op.output) {
            (In::Write(parts, _), Some(Out::Versions(versions))) => {
                parts.iter().zip(versions).any(|(part, version)| part.set == *set && *version == target_version)
            }
            _ => false,
        })
    };
    if if_version == current {
        return Some(format!("a write that requires v{if_version} of {set} was refused at that version, at {ret}"));
    }
    if write_of(current + 1).and_then(|next| next.ret).is_some_and(|superseded_at| superseded_at < *invoke) {
        return Some(format!(
            "a write to {set} was refused for v{current}, which was superseded before the request at {invoke}"
        ));
    }
    let later = write_of(*current).filter(|write| write.invoke > *ret)?;
    Some(format!("a write to {set} was refused for v{current} at {ret}, which was only requested at {}", later.invoke))
}
