//! A running digest of the state: the sum of the checksums of its records, updated by each entry.
//!
//! Invariants: the digest depends only on the state and the log position, not on how a node got there. It leaves out
//! text that the state machine generates (events, refusals, reasons), because releases may word that differently.
//! Nodes of different releases compare digests, so a change to what is covered needs a new feature level.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::thread;

use leaseward_state::State;
use leaseward_state::record::{Record, RecordKey};
use serde::Serialize;

use crate::codec;
use crate::limits::DIGESTS_KEPT;
use crate::stored::LogPosition;

/// The digest of the current state.
#[derive(Clone, Copy)]
pub(crate) struct StateDigest(u64);

impl StateDigest {
    pub(crate) fn compute(state: &State) -> Self {
        // The policy counts whether or not it was ever stored.
        let keys = || state.keys().filter(|key| *key != RecordKey::Policy).chain([RecordKey::Policy]);
        let half =
            |first| keys().skip(first).step_by(2).map(|key| record_checksum(state, &key)).fold(0, u64::wrapping_add);

        // A starting node waits for this, so a second thread takes every other record.
        thread::scope(|scope| {
            let helper = thread::Builder::new().name("state-digest".into()).spawn_scoped(scope, || half(1));
            let even = half(0);
            let odd = helper.ok().and_then(|helper| helper.join().ok()).unwrap_or_else(|| half(1));
            Self(even.wrapping_add(odd))
        })
    }

    pub(crate) fn update(&mut self, before: &State, after: &State, touched: &BTreeSet<RecordKey>) {
        for key in touched {
            self.0 = self.0.wrapping_sub(record_checksum(before, key)).wrapping_add(record_checksum(after, key));
        }
    }
}

fn checksum(value: &impl Serialize) -> u64 {
    crc32c::crc32c(&codec::encode(value)).into()
}

fn record_checksum(state: &State, key: &RecordKey) -> u64 {
    let Some(record) = state.record(key) else { return 0 };
    match &record {
        Record::Meta(meta) => checksum(&(meta.revision, meta.generation, meta.feature_level)),
        Record::Machine(machine) => checksum(&(key, machine.session, &machine.profile, machine.confirmed_dead)),
        Record::Server(server) => {
            let placed = server.assignment().map(|at| (&at.machine, at.token));
            checksum(&(key, &server.spec, server.version, server.wanted, placed))
        }
        Record::Service(service) => {
            let at = service.activation.as_ref().map(|at| (at.token, at.claim, at.ending.is_some(), at.fencing));
            checksum(&(key, &service.spec, service.version, &service.home, service.removing, at))
        }
        Record::Set(set) => checksum(&(key, set.head, &set.spec, &set.pins)),
        Record::Version(version) => checksum(&(key, version.manifest)),
        Record::Session(_)
        | Record::Lease(_)
        | Record::Policy(_)
        | Record::Access(_)
        | Record::Forgotten(_)
        | Record::Timer(_)
        | Record::TimerEntry(_)
        | Record::TimerWorker(_)
        | Record::Labels(_)
        | Record::Doc(_)
        | Record::SessionOf(..)
        | Record::Tls(_)
        | Record::Network(..)
        | Record::Enrolment(_)
        | Record::InitialLevel(_) => checksum(&(key, &record)),
        Record::Audit(audit) => checksum(&(key, audit.number, &audit.principal)),
        Record::Sync(_) | Record::SyncUnder(..) | Record::Program(_) | Record::Answer(_) | Record::Ledger(_) => 0,
    }
}

/// The digests after the most recent entries, by ascending log index. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct DigestHistory(Arc<Mutex<VecDeque<(u64, u64)>>>);

impl DigestHistory {
    pub(crate) fn push(&self, position: LogPosition, digest: &StateDigest) {
        let mut history = self.0.lock().expect("lock is not poisoned");
        if history.len() == DIGESTS_KEPT {
            history.pop_front();
        }
        history.push_back((position.index, digest.0.wrapping_add(checksum(&position))));
    }

    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        let history = self.0.lock().expect("lock is not poisoned");
        let position = history.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        let (_, digest) = history[position];
        Some(digest)
    }
}
