//! Decides whether a server or a job has the config sets that it needs to start.
//!
//! Invariants:
//! - A server needs a local version of each set, unless an operator pinned the current files.
//! - An older version suffices if the newest was rejected or does not arrive in time.
//! - The wait is bounded, because the server might be able to run elsewhere.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_raft::net::wire::SetOrder;
use leaseward_state::SetName;
use leaseward_state::config::SyncState;
use leaseward_sync::member::Report;
use tokio::time::Instant;
use tracing::warn;

use crate::limits::SETS_WITHIN;

/// The local status of each config set.
#[derive(Default)]
pub(crate) struct Sets {
    /// The installed version. It counts despite drift or a rejected successor, but not if its directory is missing.
    applied: BTreeMap<SetName, u64>,
    /// Why no version is expected.
    refused: BTreeMap<SetName, String>,
    /// The version that was rejected. Waiting for it would only prolong an outage.
    rejected: BTreeMap<SetName, u64>,
}

/// The orders and the local status of the sets, for the tasks outside the servers' loop.
#[derive(Default)]
pub(crate) struct SharedSets {
    pub(crate) orders: BTreeMap<SetName, SetOrder>,
    pub(crate) local: Sets,
}

/// The sets that a server or a job needs.
pub(crate) struct Needs<'a> {
    /// The server's name or the timer's lease, for the log.
    pub(crate) server: &'a str,
    pub(crate) sets: &'a [String],
    /// How long a server waits for a first version. A job does not, because it goes only to a machine that has had one.
    pub(crate) start_timeout: Option<Duration>,
}

/// A server's wait for config: when it began, and the set last awaited.
pub(crate) struct ConfigWait {
    since: Instant,
    set: SetName,
}

/// Whether a server's config sets are available.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SetAvailability {
    Available,
    /// The server waits for this set. `is_new` is true when that wait begins.
    Awaited {
        set: SetName,
        is_new: bool,
    },
    /// A set will not arrive in time, for this reason.
    Missing(String),
}

impl Sets {
    pub(crate) fn record(&mut self, report: &Report) {
        self.rejected.remove(&report.set);
        if report.state.is_gone() {
            self.applied.remove(&report.set);
            self.refused.insert(report.set.clone(), "its directory is missing".to_owned());
            return;
        }

        if report.applied > 0 {
            self.applied.insert(report.set.clone(), report.applied);
        }
        match &report.state {
            SyncState::Rejected { why, version } => {
                self.rejected.insert(report.set.clone(), *version);
                self.refused.insert(report.set.clone(), format!("the version was rejected: {why}"))
            }
            _ => self.refused.remove(&report.set),
        };
    }

    /// Returns whether a server has its sets. The timeout runs from the first call that fills `wait`.
    pub(crate) fn needed_by(
        &self,
        now: Instant,
        orders: &BTreeMap<SetName, SetOrder>,
        &Needs { server, sets, start_timeout }: &Needs<'_>,
        wait: &mut Option<ConfigWait>,
    ) -> SetAvailability {
        let waited = wait.as_ref();
        let since = waited.map_or(now, |waited| waited.since);

        let mut needed = SetAvailability::Available;
        for set in sets.iter().filter_map(|name| SetName::new(name.clone()).ok()) {
            let assigned = orders.get(&set);
            let wanted = assigned.and_then(|assigned| assigned.live).map(|live| live.number);

            // Files of a deleted or unassigned set do not count, because the next agent would not know of them.
            let reason = match (assigned.and(self.applied.get(&set)), self.refused.get(&set)) {
                (Some(applied), _) if wanted.is_none_or(|wanted| wanted == *applied) => continue,
                (Some(_), _) if self.rejected.get(&set) == wanted.as_ref() => {
                    warn!(
                        %server, %set,
                        "the newest config was rejected; starting with an older version"
                    );
                    continue;
                }
                // An operator pinned the current files.
                _ if assigned.is_some_and(|assigned| assigned.live.is_none() && assigned.staged.is_none()) => continue,
                // The remaining cases may resolve themselves, so each gets a short wait first.
                _ if now - since < SETS_WITHIN => None,
                (Some(_), _) => {
                    warn!(%server, %set, "timed out waiting for config; starting with an older version");
                    continue;
                }
                (None, _) if assigned.is_none() => Some("no version is assigned to this machine".to_owned()),
                (None, Some(reason)) => Some(reason.clone()),
                // A large set takes time, and a first version may wait for its rollout step.
                (None, None) => match start_timeout {
                    Some(timeout) if now - since < timeout => None,
                    Some(_) => Some("timed out after the server's start_timeout".to_owned()),
                    None => Some("no version has arrived".to_owned()),
                },
            };

            // An awaited set does not end the loop, because a later set may already be known to be missing.
            match reason {
                Some(reason) => {
                    return SetAvailability::Missing(format!("required config set {set} is unavailable: {reason}"));
                }
                None => {
                    needed = SetAvailability::Awaited { is_new: waited.is_none_or(|waited| waited.set != set), set }
                }
            }
        }

        if let SetAvailability::Awaited { set, .. } = &needed {
            *wait = Some(ConfigWait { since, set: set.clone() });
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use leaseward_raft::net::wire::VersionOrder;
    use leaseward_state::config::render_inputs::RenderInputs;
    use leaseward_state::config::spec::SetSpec;
    use leaseward_state::config::{Digest, DriftedPath};

    use super::*;

    /// Returns the availability at once, after a short wait, and after the start timeout, until it is decided.
    fn availability(
        assigned: Option<(Option<u64>, Option<u64>)>,
        applied: u64,
        state: SyncState,
    ) -> Vec<SetAvailability> {
        let set = SetName::new("app").expect("a name");
        let version = |number| VersionOrder { number, manifest: Digest([0; 32]) };
        let sets = assigned.map(|(live, staged)| {
            let (live, staged) = (live.map(version), staged.map(version));
            (
                set.clone(),
                SetOrder { live, staged, attempt: 0, labels: None, directory: None, spec: Default::default() },
            )
        });
        let orders = sets.into_iter().collect();
        let needs = Needs { server: "pay", sets: &["app".to_owned()], start_timeout: Some(3 * SETS_WITHIN) };
        let mut sets = Sets::default();
        let terms = RenderInputs::of(0, &SetSpec::default(), &BTreeMap::new());
        sets.record(&Report { set, applied, state, terms });
        let (mut now, mut waited) = (Instant::now(), None);
        let mut results = vec![sets.needed_by(now, &orders, &needs, &mut waited)];
        for wait in [SETS_WITHIN, 2 * SETS_WITHIN] {
            if matches!(results.last(), Some(SetAvailability::Awaited { .. })) {
                now += wait;
                results.push(sets.needed_by(now, &orders, &needs, &mut waited));
            }
        }
        assert_eq!(
            Some(&sets.needed_by(now, &orders, &needs, &mut waited)),
            results.last(),
            "a start that is tried again waits anew"
        );
        results
    }

    #[test]
    fn server_starts_with_any_local_version_or_fails_with_a_reason() {
        use SetAvailability::Available;
        let awaited = |is_new| SetAvailability::Awaited { set: SetName::new("app").expect("a name"), is_new };
        let missing =
            |reason: &str| SetAvailability::Missing(format!("required config set app is unavailable: {reason}"));
        let (live, coming, as_is) = (Some((Some(4), None)), Some((None, Some(4))), Some((None, None)));
        let refused = || SyncState::Rejected { version: 4, why: "no".into() };
        assert_eq!(availability(live, 4, SyncState::Drifted { paths: Vec::new(), all: 1 }), [Available]);
        assert_eq!(availability(as_is, 0, SyncState::Disabled), [Available]);
        assert_eq!(availability(live, 3, refused()), [Available]);
        assert_eq!(availability(Some((Some(5), None)), 3, refused()), [awaited(true), Available]);
        assert_eq!(availability(live, 0, refused()), [awaited(true), missing("the version was rejected: no")]);
        let root = DriftedPath { path: String::new(), what: "missing".into(), owner: None, at: None };
        let gone = SyncState::Drifted { paths: vec![root], all: 1 };
        assert_eq!(availability(live, 4, gone), [awaited(true), missing("its directory is missing")]);
        let none = || missing("no version is assigned to this machine");
        assert_eq!(availability(None, 0, SyncState::Disabled), [awaited(true), none()]);
        assert_eq!(availability(None, 4, SyncState::Applied), [awaited(true), none()], "it was for this machine once");
        let late = missing("timed out after the server's start_timeout");
        assert_eq!(availability(coming, 0, SyncState::OnDisk { version: 4 }), [awaited(true), awaited(false), late]);
    }
}
