//! The values that a template can name, and the record of what it reads of the cluster.
//!
//! Invariants:
//! - Every lookup and listing is recorded, even if it finds nothing.
//! - A key that may not be read fails the template, even behind `default` or `is defined`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_state::config::{InputReads, TemplateInputs};
use minijinja::value::{Enumerator, Object, from_args};
use minijinja::{Error, ErrorKind, State, Value};

use super::Facts;

/// The names under which templates read the cluster.
const TABLES: [(&str, Table); 4] =
    [("machines", Table::Machines), ("servers", Table::Servers), ("services", Table::Services), ("keys", Table::Keys)];

/// What the templates of one version are rendered with.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub(super) facts: Facts,
    pub(super) vars: serde_json::Map<String, serde_json::Value>,
    pub(super) has_secret_vars: bool,
    pub(super) inputs: Arc<TemplateInputs>,
}

impl Scope {
    pub(super) fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&(&self.facts.machine, &self.facts.labels, &self.vars, self.has_secret_vars, &self.inputs))
    }

    pub(super) fn decode(bytes: &[u8]) -> serde_json::Result<Self> {
        let (machine, labels, vars, has_secret_vars, inputs) = serde_json::from_slice(bytes)?;
        Ok(Self { facts: Facts { machine, labels }, vars, has_secret_vars, inputs })
    }

    /// Returns the context for one template. Each variable is also a top-level name, unless that name is built in.
    pub(super) fn context(&self, recorder: &Recorder) -> Value {
        let mut names: BTreeMap<String, Value> =
            self.vars.iter().map(|(name, value)| (name.clone(), Value::from_serialize(value))).collect();
        names.insert("vars".into(), Value::from(names.clone()));
        names.insert("machine".into(), Value::from(self.facts.machine.as_str()));
        names.insert("labels".into(), Value::from_serialize(&self.facts.labels));
        for (name, table) in TABLES {
            let tracked = TrackedMap { name, table, inputs: Arc::clone(&self.inputs), recorder: recorder.clone() };
            names.insert(name.into(), Value::from_object(tracked));
        }
        Value::from(names)
    }

    /// Returns whether a dotted path, such as `labels.rack`, has no value. An absent entry of the cluster does not
    /// count, because it may not have been fetched; [`Record::absent`] has those that matter.
    pub(super) fn is_undefined(&self, path: &str) -> bool {
        let is_tracked = TABLES.iter().any(|(name, _)| path.split('.').next() == Some(*name));
        let mut value = self.context(&Recorder::default());
        for (depth, part) in path.split('.').enumerate() {
            if value.as_object().is_none() || depth > 0 && matches!(part, "items" | "keys" | "values" | "get") {
                // The rest is a method.
                return false;
            }
            value = value.get_attr(part).unwrap_or_default();
            if value.is_undefined() || value.is_none() {
                return !is_tracked || depth > 1;
            }
        }
        false
    }
}

/// What one template has read of the cluster.
#[derive(Default)]
pub(super) struct Record {
    pub(super) reads: InputReads,
    /// The table and name of each lookup that found nothing.
    pub(super) absent: BTreeSet<(&'static str, String)>,
    /// Why a key could not be read.
    pub(super) fault: Option<String>,
}

/// Collects a [`Record`]. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<Record>>);

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take(&self) -> Record {
        std::mem::take(&mut *self.lock())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Table {
    Machines,
    Servers,
    Services,
    Keys,
}

/// A map that records its use.
pub(super) struct TrackedMap {
    name: &'static str,
    table: Table,
    inputs: Arc<TemplateInputs>,
    recorder: Recorder,
}

impl std::fmt::Debug for TrackedMap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl TrackedMap {
    fn keys_under(&self, prefix: &str, record: &mut Record) -> Vec<(&str, &str)> {
        record.reads.prefixes.insert(prefix.to_owned());
        self.inputs.keys_under(prefix).unwrap_or_else(|reason| {
            record.fault.get_or_insert(reason);
            Vec::new()
        })
    }
}

impl Object for TrackedMap {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let name = key.as_str()?;
        let inputs = &self.inputs;
        let mut record = self.recorder.lock();
        let Record { reads, absent, fault } = &mut *record;
        let (names, value) = match self.table {
            Table::Machines => (&mut reads.machines.names, inputs.machines.get(name).map(Value::from_serialize)),
            Table::Servers => (&mut reads.servers.names, inputs.servers.get(name).map(Value::from_serialize)),
            Table::Services => (&mut reads.services.names, inputs.services.get(name).map(Value::from_serialize)),
            Table::Keys => {
                let value = inputs.key(name).unwrap_or_else(|reason| {
                    fault.get_or_insert(reason);
                    None
                });
                (&mut reads.keys, value.map(Value::from))
            }
        };
        names.insert(name.to_owned());
        if value.is_none() {
            absent.insert((self.name, name.to_owned()));
        }
        value
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        fn list<T>(table: &BTreeMap<String, T>, is_listed: &mut bool) -> Vec<Value> {
            *is_listed = true;
            table.keys().map(|name| Value::from(name.as_str())).collect()
        }
        let mut record = self.recorder.lock();
        Enumerator::Values(match self.table {
            Table::Machines => list(&self.inputs.machines, &mut record.reads.machines.all),
            Table::Servers => list(&self.inputs.servers, &mut record.reads.servers.all),
            Table::Services => list(&self.inputs.services, &mut record.reads.services.all),
            Table::Keys => self.keys_under("", &mut record).into_iter().map(|(name, _)| Value::from(name)).collect(),
        })
    }

    /// `keys.under(prefix)` is the map of the keys with that prefix.
    fn call_method(self: &Arc<Self>, _: &State<'_, '_>, method: &str, args: &[Value]) -> Result<Value, Error> {
        if self.table != Table::Keys || method != "under" {
            return Err(ErrorKind::UnknownMethod.into());
        }
        let (prefix,): (&str,) = from_args(args)?;
        let keys: BTreeMap<_, _> = self.keys_under(prefix, &mut self.recorder.lock()).into_iter().collect();
        Ok(Value::from_serialize(keys))
    }
}
