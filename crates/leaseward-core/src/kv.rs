//! The library's handle to the key-value store.
//!
//! A write is one transaction command. A read is a poll, which `reader.rs` sends page by page. `watch.rs` reads the
//! keys in the same way, and then long-polls for the changes after that revision.
//!
//! Invariant: keys never travel on the connection that renews leases.

mod reader;
mod watch;

use std::sync::Arc;

use leaseward_raft_proto::codec::encoded_len;
use leaseward_raft_proto::limits::FRAME_BYTES_MAX;
use leaseward_state::kv::{
    Compare, Delete, KeyRange, KvCommand, KvError, Op, Put, Relation, Target, Txn, TxnOutcome, {self},
};
use leaseward_state::{Code, Command};

use self::reader::Reader;
pub use self::watch::{KeyChange, KeyWatch};
use crate::client::Client;
use crate::error::{Error, Result};

/// A key with its value. Revisions are those of the store, which etcd clients also see.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision that last wrote it. [`Kv::compare_and_swap`] compares this.
    pub mod_revision: i64,
    /// The number of writes since it was created, from 1.
    pub version: i64,
    /// The ID of the etcd lease whose end deletes the key.
    pub lease: Option<i64>,
}

impl KeyValue {
    fn from_stored(stored: &kv::KeyValue) -> Self {
        Self {
            key: stored.key.to_vec(),
            value: stored.value.to_vec(),
            create_revision: stored.create_revision,
            mod_revision: stored.mod_revision,
            version: stored.version,
            lease: (stored.lease != 0).then_some(stored.lease),
        }
    }
}

/// The key-value store, from [`Cluster::kv`](crate::Cluster::kv). Keys and values are any bytes.
///
/// ```no_run
/// # async fn program(cluster: leaseward::Cluster) -> leaseward::Result<()> {
/// let kv = cluster.kv();
/// let revision = kv.put("/app/mode", "blue").await?;
/// if kv.compare_and_swap("/app/mode", revision, "green").await?.is_none() {
///     println!("another client wrote first");
/// }
/// let (keys, mut watch) = kv.watch_prefix("/app/").await?;
/// println!("{} keys", keys.len());
/// loop {
///     println!("{:?}", watch.changed().await?);
/// }
/// # }
/// ```
///
/// # Errors
/// Every call can fail as [`Client::write`] does. It fails with `LW0403` unless the caller may access all the keys that
/// it names, with `LW0101` for an empty key, and with `LW0413` during an import.
///
/// # Cancel safety
/// Reads are cancel safe. A write may still be applied after its future is dropped.
#[derive(Clone)]
pub struct Kv {
    reader: Arc<Reader>,
}

impl Kv {
    pub(crate) fn new(client: &Client) -> Self {
        Self { reader: Arc::new(Reader::new(client)) }
    }

    /// Returns a key, or `None` if it does not exist. The read is linearizable.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let (_, mut keys) = self.reader.list(KeyRange::one(key.as_ref())).await?;
        Ok(keys.pop())
    }

    /// Returns all keys with a prefix, in byte order and as of one revision. The read is linearizable.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>> {
        let (_, keys) = self.reader.list(KeyRange::prefix(prefix.as_ref())).await?;
        Ok(keys)
    }

    /// Sets a key, and returns its new `mod_revision`. As in etcd, this detaches the key from its lease.
    ///
    /// # Errors
    /// Also `LW0105` if the request exceeds 1.5 MiB, or the store would exceed its quota.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64> {
        Ok(self.commit(put(key.as_ref(), value.as_ref())).await?.revision)
    }

    /// Like [`Kv::put`], but only if the key still has this `mod_revision`. With 0, the key must not exist. Returns
    /// `None` if the comparison fails.
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        mod_revision: i64,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<i64>> {
        let keys = KeyRange::one(key.as_ref());
        let compare = vec![Compare { keys, relation: Relation::Equal, target: Target::Mod(mod_revision) }];
        let outcome = self.commit(Txn { compare, ..put(key.as_ref(), value.as_ref()) }).await?;
        Ok(outcome.succeeded.then_some(outcome.revision))
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        let delete = Delete { keys: KeyRange::one(key.as_ref()), prev_kv: false };
        Ok(self.commit(Op::Delete(delete).into()).await?.wrote)
    }

    /// Reads a key, and watches it for every change after that read.
    pub async fn watch(&self, key: impl AsRef<[u8]>) -> Result<(Option<KeyValue>, KeyWatch)> {
        let (mut keys, watch) = KeyWatch::start(self.reader.client(), KeyRange::one(key.as_ref())).await?;
        Ok((keys.pop(), watch))
    }

    /// Reads all keys with a prefix, and watches the prefix for every change after that read.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<(Vec<KeyValue>, KeyWatch)> {
        KeyWatch::start(self.reader.client(), KeyRange::prefix(prefix.as_ref())).await
    }

    async fn commit(&self, txn: Txn) -> Result<TxnOutcome> {
        txn.check().map_err(failed)?;
        // The node checks the exact limit, but cannot refuse a request that exceeds a frame.
        let command = KvCommand::Txn(txn).into();
        let bytes = encoded_len::<Command>(&command);
        if bytes > FRAME_BYTES_MAX / 2 {
            let why = format!("cannot write a key: the request has {bytes} bytes, and the limit is 1.5 MiB");
            return Err(Error::Failed { code: Code::LimitReached.into(), why });
        }

        match self.reader.client().write(command).await {
            Err(Error::Refused(refusal)) => Err(failed(refusal.into())),
            reply => TxnOutcome::of(&reply?).map_err(failed),
        }
    }
}

fn put(key: &[u8], value: &[u8]) -> Txn {
    Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() }).into()
}

fn failed(error: KvError) -> Error {
    match error {
        KvError::Refused(refusal) => Error::Refused(refusal),
        error => Error::Failed { code: error.code().into(), why: error.to_string() },
    }
}
