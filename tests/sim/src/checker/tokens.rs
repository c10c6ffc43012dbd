//! Checks the responses to callers with access tokens: no secret is valid both before and after a revocation.
//!
//! Revisions order the responses. Each generation is checked alone, because a restore undoes later revocations.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::Revision;
use leaseward_state::config::Digest;

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Tokens {
    newest: Option<Digest>,
    /// The first and last revision at which a secret was valid, by generation.
    valid: BTreeMap<(u64, Digest), (Revision, Revision)>,
    revocations: BTreeSet<Revision>,
}

impl Tokens {
    fn record_valid(&mut self, secret: Digest, at: Revision) {
        let (first, last) = self.valid.entry((at.restores(), secret)).or_insert((at, at));
        (*first, *last) = (at.min(*first), at.max(*last));
    }

    fn violation(&self) -> Option<String> {
        self.valid.values().find_map(|(first, last)| {
            let revoked = self.revocations.range(*first..*last).next()?;
            Some(format!("an access token wrote at revision {last}, after its revocation at {revoked}"))
        })
    }
}

impl Checker {
    pub(crate) fn token_created(&self, secret: Digest, at: Revision) {
        let tokens = &mut self.lock().tokens;
        tokens.newest = Some(secret);
        tokens.record_valid(secret, at);
    }

    pub(crate) fn newest_token(&self) -> Option<Digest> {
        self.lock().tokens.newest
    }

    pub(crate) fn token_accepted(&self, now: WorldTime, secret: Digest, at: Revision) {
        self.count("writes with tokens");
        self.lock().tokens.record_valid(secret, at);
        self.check_tokens(now);
    }

    pub(crate) fn token_revoked(&self, now: WorldTime, at: Revision) {
        self.count("tokens revoked");
        self.lock().tokens.revocations.insert(at);
        self.check_tokens(now);
    }

    /// Returns whether a revocation after this revision has been acknowledged.
    pub(crate) fn is_revoked_after(&self, at: Revision) -> bool {
        self.lock().tokens.revocations.last() > Some(&at)
    }

    fn check_tokens(&self, now: WorldTime) {
        let violation = self.lock().tokens.violation();
        if let Some(message) = violation {
            self.violated(now, &message);
        }
    }
}
