//! The stored form of config sets: one record for the set, and one for each version.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use super::Sets;
use crate::config::set::ConfigSet;
use crate::record::stored::{Keys, Stored};
use crate::record::{Record, RecordKey, SetRecord};

impl Stored for Sets {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        match key {
            RecordKey::Set(name) => {
                let ConfigSet { created, modified, head, spec, spec_version, rollout, pins, resync, bad, .. } =
                    self.all.get(name)?.clone();
                Some(Record::Set(SetRecord { created, modified, head, spec, spec_version, rollout, pins, resync, bad }))
            }
            RecordKey::Version(name, number) => self.all.get(name)?.versions.get(number).cloned().map(Record::Version),
            _ => None,
        }
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        let versions = self.all.iter().flat_map(|(name, set)| set.versions.keys().map(move |number| (name, *number)));
        kinds.push(Box::new(self.all.iter().map(|(name, _)| RecordKey::Set(name.clone()))));
        kinds.push(Box::new(versions.map(|(name, number)| RecordKey::Version(name.clone(), number))));
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        match (key, record) {
            (RecordKey::Set(name), Record::Set(set)) => {
                let SetRecord { created, modified, head, spec, spec_version, rollout, pins, resync, bad } = set.clone();
                let versions = OrdMap::new();
                let set =
                    ConfigSet { created, modified, head, versions, spec, spec_version, rollout, pins, resync, bad };
                self.all.loading().insert(name.clone(), set);
            }
            (RecordKey::Version(name, number), Record::Version(version)) => {
                self.all.loading().get_mut(name)?.versions.insert(*number, Arc::clone(version));
            }
            _ => return None,
        }
        Some(())
    }

    fn flush(&mut self, touched: &mut BTreeSet<RecordKey>) {
        touched.extend(std::iter::from_fn(|| self.all.pop_changed()).map(RecordKey::Set));
        touched.extend(self.changed_versions.drain(..).map(|(name, number)| RecordKey::Version(name, number)));
    }
}
