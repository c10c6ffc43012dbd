//! Tracks which holders consider a lease valid, and which requests reach guarded resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward::client::keepalive::SessionStatus;
use leaseward::{FencingToken, Lease, LeaseName, SetName};
use leaseward_raft::runtime::simulation;
use leaseward_state::State;
use leaseward_state::config::Digest;
use tokio::sync::watch;

use super::Checker;
use crate::clocks::WorldTime;
use crate::host::Host;

/// A lease that a program holds.
#[derive(Clone)]
pub struct Hold {
    /// The holder's host.
    pub host: Arc<Host>,
    /// The lease.
    pub lease: Arc<Lease>,
    /// Its session, if the program renews that itself after the lease was lost.
    pub resumed: Option<watch::Receiver<SessionStatus>>,
}

/// A write in transit to the resource that a lease guards.
#[derive(Debug, Clone)]
pub struct Write {
    /// When it arrives.
    pub at: WorldTime,
    /// The lease.
    pub lease: LeaseName,
    /// The token that it carries.
    pub token: FencingToken,
}

impl Checker {
    /// Records that a program has a lease. Returns a number for [`Checker::released`].
    pub fn acquired(&self, host: &Arc<Host>, lease: &Arc<Lease>) -> u64 {
        host.log(&format!("has {} under {}", lease.name(), lease.token()));
        self.count("leases taken");
        let mut inner = self.lock();
        inner.next += 1;
        let number = inner.next;
        inner.holds.insert(number, Hold { host: Arc::clone(host), lease: Arc::clone(lease), resumed: None });
        let before = inner.granted.insert((lease.name().clone(), lease.token()), host.id());
        drop(inner);
        if let Some(before) = before {
            let (name, token) = (lease.name(), lease.token());
            self.violated(host.now(), &format!("{token} of {name} was granted twice: to {before} and {}", host.id()));
        }
        number
    }

    /// Records that a program renews the session of a lost lease, and trusts the responses.
    pub fn resumed(&self, number: u64, status: watch::Receiver<SessionStatus>) {
        if let Some(hold) = self.lock().holds.get_mut(&number) {
            hold.resumed = Some(status);
        }
    }

    /// Records that a program has dropped a lease.
    pub fn released(&self, number: u64) {
        let dropped = self.lock().holds.remove(&number);
        drop(dropped);
    }

    /// Records that a host's process is gone, with all of its leases.
    pub fn process_exited(&self, host: usize) {
        let dropped: Vec<_> = self.lock().holds.extract_if(.., |_, hold| hold.host.id() == host).collect();
        drop(dropped);
    }

    /// Returns the host of a program that recently considered a lease valid.
    #[must_use]
    pub fn holder(&self) -> Option<usize> {
        self.lock().holder
    }

    /// Sends a write to the guarded resource.
    pub fn send(&self, write: Write) {
        self.lock().writes.push(write);
    }

    /// Makes the guarded resource ignore fencing tokens.
    pub fn ignore_tokens(&self) {
        self.lock().ignore_tokens = true;
    }

    /// Checks which holders consider each lease valid at this instant.
    pub fn check_holders(&self, now: WorldTime) {
        let holds: Vec<(u64, Hold)> = self.lock().holds.iter().map(|(number, hold)| (*number, hold.clone())).collect();
        let mut valid_holders: BTreeMap<LeaseName, (FencingToken, Arc<Host>)> = BTreeMap::new();
        let mut holder = None;
        for (_, hold) in holds {
            let is_valid = {
                let _entered = simulation::enter(Arc::clone(&hold.host) as Arc<dyn simulation::Host>);
                let is_confirmed = |now: &SessionStatus| {
                    !now.remaining().is_zero() && now.held.get(hold.lease.name()) == Some(&hold.lease.token())
                };
                hold.lease.check().is_ok() || hold.resumed.as_ref().is_some_and(|status| is_confirmed(&status.borrow()))
            };
            if !is_valid {
                continue;
            }
            holder = Some(hold.host.id());
            let (name, token) = (hold.lease.name().clone(), hold.lease.token());
            let newest = self.lock().newest_valid.get(&name).copied();
            if newest.is_some_and(|newest| newest > token) {
                let violation = format!("{} considers {name} valid under {token}, after {newest:?}", hold.host.name());
                self.violated_unless_clocks_are_broken(now, &violation);
            }
            self.lock().newest_valid.insert(name.clone(), newest.map_or(token, |newest| newest.max(token)));
            if let Some((other, host)) = valid_holders.insert(name.clone(), (token, Arc::clone(&hold.host))) {
                self.violated_unless_clocks_are_broken(
                    now,
                    &format!(
                        "two holders of {name} at once: {} under {other} and {} under {token}",
                        host.name(),
                        hold.host.name()
                    ),
                );
            }
        }
        self.lock().holder = holder;
    }

    /// Delivers the writes that are due. The resource refuses a smaller token than it has seen (rule R7).
    pub fn deliver_writes(&self, now: WorldTime) {
        let arrived: Vec<Write> = self.lock().writes.extract_if(.., |write| write.at <= now).collect();
        for write in arrived {
            let mut inner = self.lock();
            let before = inner.accepted.get(&write.lease).copied();
            let stale = before.is_some_and(|before| before > write.token);
            if stale && !inner.ignore_tokens {
                drop(inner);
                self.count("stale writes refused");
                continue;
            }
            inner.accepted.insert(write.lease.clone(), write.token);
            drop(inner);
            self.count("writes");
            if stale {
                let Write { lease, token, .. } = write;
                self.violated(now, &format!("what {lease} guards took a write under {token} after {before:?}"));
            }
        }
    }

    /// Records that this content may take effect only under this token.
    pub fn guards(&self, lease: &LeaseName, set: &SetName, token: FencingToken, content: Digest) {
        let mut inner = self.lock();
        let (_, sent) = inner.guards.entry(set.clone()).or_insert_with(|| (lease.clone(), BTreeMap::new()));
        sent.insert(content, token);
    }

    /// Checks that the cluster accepted fenced writes in token order, including those that were never acknowledged.
    pub fn check_guarded(&self, now: WorldTime, state: &State) {
        let mut violations = Vec::new();
        for (set, (lease, sent)) in &self.lock().guards {
            let versions = state.set(set).into_iter().flat_map(|set| set.versions.values());
            let mut newest = None;
            for token in versions.filter_map(|version| sent.get(&version.manifest)) {
                if newest > Some(token) {
                    violations
                        .push(format!("the cluster took a write under {token} of {lease}, after one under {newest:?}"));
                }
                newest = newest.max(Some(token));
            }
        }
        for violation in violations {
            self.violated(now, &violation);
        }
    }

    /// Records that the cluster accepted a write that was fenced by this token.
    pub fn guarded_write(&self, now: WorldTime, lease: &LeaseName, token: FencingToken, revision: u64) {
        self.count("guarded writes");
        let mut inner = self.lock();
        let newest = inner.guarded.get(lease).copied();
        let is_out_of_order = newest.is_some_and(|(at, newest_token)| {
            (at < revision && newest_token > token) || (at > revision && newest_token < token)
        });
        if newest.is_none_or(|(at, _)| at < revision) {
            inner.guarded.insert(lease.clone(), (revision, token));
        }
        drop(inner);
        if is_out_of_order {
            self.violated(now, &format!("a write under {token} of {lease} counted at {revision}, beside {newest:?}"));
        }
    }
}
