//! The stored form of sessions: with their openers, and without their leases.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;

use super::{Session, SessionHost, Sessions};
use crate::record::stored::{DocRow, Keys, Stored};
use crate::record::{Record, RecordKey, SessionRecord};
use crate::token::SessionId;

impl DocRow for SessionHost {
    const TABLE: &str = "session_hosts";
    type Key = SessionId;
}

impl Stored for Sessions {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        let RecordKey::Session(id) = key else { return self.hosts.record(key) };
        let Session { ref owner, ttl_ms, opened_at, leases_revision, .. } = **self.all.get(id)?;
        let record = SessionRecord { owner: owner.clone(), ttl_ms, opened_at, leases_revision };
        Some(match self.openers.get(id) {
            Some(opener) => Record::SessionOf(record, Arc::clone(opener)),
            None => Record::Session(record),
        })
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        kinds.push(Box::new(self.all.iter().map(|(id, _)| RecordKey::Session(*id))));
        Stored::keys(&self.hosts, kinds);
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        let (&RecordKey::Session(id), Record::Session(stored) | Record::SessionOf(stored, _)) = (key, record) else {
            return self.hosts.load(key, record);
        };
        let SessionRecord { owner, ttl_ms, opened_at, leases_revision } = stored.clone();
        let session = Session { id, owner, ttl_ms, opened_at, leases: OrdSet::new(), leases_revision };
        self.all.loading().insert(id, Arc::new(session));
        if let Record::SessionOf(_, opener) = record {
            self.openers.insert(id, Arc::clone(opener));
        }
        Some(())
    }

    fn flush(&mut self, touched: &mut BTreeSet<RecordKey>) {
        touched.extend(std::iter::from_fn(|| self.all.pop_changed()).map(RecordKey::Session));
        self.hosts.flush(touched);
    }
}
