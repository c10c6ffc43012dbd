//! Converts tables to and from records. A new table needs only a [`DocRow`]; the other forms are released.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Record, RecordKey};
use crate::access::Access;
use crate::audit::AuditRecord;
use crate::config::Digest;
use crate::config::program::ProgramSync;
use crate::config::set::{ForgottenSet, MemberReport};
use crate::doc::{Document, RawDoc, from_cbor, is_default, to_cbor};
use crate::label::LabelSources;
use crate::lease::Lease;
use crate::machine::Machine;
use crate::name::{LeaseName, MachineName, ServiceName, SetName, TimerName};
use crate::network::NetworkReport;
use crate::policy::Policy;
use crate::service::Service;
use crate::table::{Single, Table};
use crate::timer::{HistoryEntry, Timer, Worker};
use crate::tls::{Enrolment, TlsState};
use crate::token::{Revision, SessionId};

pub(crate) type Keys<'a> = Box<dyn Iterator<Item = RecordKey> + Send + Sync + 'a>;

/// A part of the state that is stored as records.
pub(crate) trait Stored {
    /// Returns the record, if the key belongs to this part and the object exists.
    fn record(&self, key: &RecordKey) -> Option<Record>;
    /// Adds the keys of each kind of record.
    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>);
    /// Loads a record. Returns `None` if it is not a valid record of this part.
    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()>;
    /// Moves the keys of the changed records to `touched`.
    fn flush(&mut self, touched: &mut BTreeSet<RecordKey>);
}

/// Implements [`Stored`] for a struct. The fields after a semicolon are not stored this way. Each field must be listed.
macro_rules! stored {
    ($type:ident: $($table:ident),+ $(; $($other:ident),+)?) => {
        impl $crate::record::stored::Stored for $type {
            fn record(&self, key: &$crate::record::RecordKey) -> Option<$crate::record::Record> {
                $(if let found @ Some(_) = self.$table.record(key) { return found; })+
                None
            }

            fn keys<'a>(&'a self, kinds: &mut Vec<$crate::record::stored::Keys<'a>>) {
                let Self { $($table,)+ $($($other: _,)+)? } = self;
                $($table.keys(kinds);)+
            }

            fn load(&mut self, key: &$crate::record::RecordKey, record: &$crate::record::Record) -> Option<()> {
                ($(self.$table.load(key, record).is_some())||+).then_some(())
            }

            fn flush(&mut self, touched: &mut std::collections::BTreeSet<$crate::record::RecordKey>) {
                $(self.$table.flush(touched);)+
            }
        }
    };
}
pub(crate) use stored;

/// A value that is stored as a document. The store, snapshots, digests and wake-ups need to know nothing else of it.
pub(crate) trait DocRow: Document {
    /// The name of its table. It is stored, so it must be unique and never change.
    const TABLE: &str;
    type Key: Ord + Clone + Serialize + DeserializeOwned;
}

/// The stored form of a table's entries.
pub(crate) trait Row: Clone {
    type Key: Ord + Clone;
    fn to_key(key: Self::Key) -> RecordKey;
    fn from_key(key: &RecordKey) -> Option<Self::Key>;
    fn to_record(self) -> Record;
    fn from_record(record: Record) -> Option<Self>;
}

impl<V: DocRow> Row for Arc<V> {
    type Key = V::Key;

    fn to_key(key: V::Key) -> RecordKey {
        RecordKey::Doc(V::TABLE.into(), to_cbor(&key).into())
    }

    fn from_key(key: &RecordKey) -> Option<V::Key> {
        match key {
            RecordKey::Doc(table, key) if **table == *V::TABLE => from_cbor(key),
            _ => None,
        }
    }

    fn to_record(self) -> Record {
        Record::Doc(RawDoc::new(&*self))
    }

    fn from_record(record: Record) -> Option<Self> {
        let Record::Doc(doc) = record else { return None };
        doc.read().ok().map(Self::new)
    }
}

/// Implements [`Row`] from pairs that are each read both as a pattern and as an expression.
macro_rules! released_rows {
    ($($key_type:ty, $type:ty: $key:tt = $stored_key:tt, $($value:tt = $record:tt),+;)*) => {$(
        #[allow(unused_parens)]
        impl Row for $type {
            type Key = $key_type;

            fn to_key($key: $key_type) -> RecordKey {
                $stored_key
            }

            #[allow(unused_variables)]
            fn from_key(key: &RecordKey) -> Option<$key_type> {
                if matches!(key, $stored_key) && let $stored_key = key.clone() { Some($key) } else { None }
            }

            fn to_record(self) -> Record {
                match self { $($value => $record,)+ }
            }

            fn from_record(record: Record) -> Option<Self> {
                match record { $($record => Some($value),)+ _ => None }
            }
        }
    )*};
}

released_rows! {
    MachineName, Arc<Machine>: k = (RecordKey::Machine(k)), v = (Record::Machine(v));
    MachineName, Arc<LabelSources>: k = (RecordKey::Labels(k)), v = (Record::Labels(v));
    LeaseName, Arc<Lease>: k = (RecordKey::Lease(k)), v = (Record::Lease(v));
    ServiceName, Arc<Service>: k = (RecordKey::Service(k)), v = (Record::Service(v));
    TimerName, Arc<Timer>: k = (RecordKey::Timer(k)), v = (Record::Timer(v));
    SessionId, Arc<Worker>: k = (RecordKey::TimerWorker(k)), v = (Record::TimerWorker(v));
    SessionId, Arc<ProgramSync>: k = (RecordKey::Program(k)), v = (Record::Program(v));
    SetName, ForgottenSet: k = (RecordKey::Forgotten(k)), v = (Record::Forgotten(v));
    Digest, Arc<Enrolment>: k = (RecordKey::Enrolment(k)), v = (Record::Enrolment(v));
    Revision, Arc<AuditRecord>: k = (RecordKey::Audit(k)), v = (Record::Audit(v));
    (), Arc<Access>: () = (RecordKey::Access), v = (Record::Access(v));
    (), Arc<TlsState>: () = (RecordKey::Tls), v = (Record::Tls(v));
    (), Arc<Policy>: () = (RecordKey::Policy), v = (Record::Policy(v));
    (), u32: () = (RecordKey::InitialLevel), v = (Record::InitialLevel(v));
    (TimerName, u64), Arc<HistoryEntry>: (k, n) = (RecordKey::TimerEntry(k, n)), v = (Record::TimerEntry(v));
    MachineName, (u64, Arc<NetworkReport>): k = (RecordKey::Network(k)), (n, v) = (Record::Network(n, v));
    (SetName, MachineName), MemberReport: (set, machine) = (RecordKey::Sync(set, machine)),
        (Self { sync, context: None }) = (Record::Sync(sync)),
        (Self { sync, context: Some(context) }) = (Record::SyncUnder(sync, context));
}

impl<K: Ord + Clone + Send + Sync, V: Row<Key = K> + Send + Sync> Stored for Table<K, V> {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        Some(self.get(&V::from_key(key)?)?.clone().to_record())
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        kinds.push(Box::new(OrdMap::keys(self).cloned().map(V::to_key)));
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        self.loading().insert(V::from_key(key)?, V::from_record(record.clone())?);
        Some(())
    }

    fn flush(&mut self, touched: &mut BTreeSet<RecordKey>) {
        while let Some(key) = self.pop_changed() {
            touched.insert(V::to_key(key));
        }
    }
}

/// The default has no record.
impl<V: Clone + Default + PartialEq> Stored for Single<V>
where
    Arc<V>: Row<Key = ()>,
{
    fn record(&self, key: &RecordKey) -> Option<Record> {
        Arc::<V>::from_key(key)?;
        (!is_default::<V>(self)).then(|| Arc::clone(self).to_record())
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        kinds.push(Box::new((!is_default::<V>(self)).then(|| Arc::<V>::to_key(())).into_iter()));
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        Arc::<V>::from_key(key)?;
        *self = Arc::<V>::from_record(record.clone())?.into();
        Some(())
    }

    fn flush(&mut self, touched: &mut BTreeSet<RecordKey>) {
        if self.take_changed() {
            touched.insert(Arc::<V>::to_key(()));
        }
    }
}
