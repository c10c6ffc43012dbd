//! Derives the initial state of a new cluster generation from a backup.
//!
//! Invariants:
//! - Fencing tokens, revisions, session IDs and version numbers continue above anything that the previous
//!   generation may have issued after the backup.
//! - Every session ends, and no lease is granted again before its holder's TTL has passed.
//! - Servers count as lost, and need a fencing proof or a grace period as after any loss.
//! - The data in the backup is otherwise preserved.
//!
//! Server instances that were started after the backup are unknown here. The caller of the restore must wait until
//! their leases have expired. For clients' leases, the new generation waits (`restore_wait.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;

use crate::config::Version;
use crate::config::rollout::Rollout;
use crate::event::Event;
use crate::limits::{ANEW_REVISIONS, ANEW_VERSIONS};
use crate::machine::Machine;
use crate::name::ServerName;
use crate::policy::Pause;
use crate::server::{FenceEarned, Placement, Server};
use crate::session::SessionEnd;
use crate::state::{ConfigSet, State};
use crate::token::{Generation, REVISION_BITS, Revision, SessionId, UnixMillis};

/// Who made the versions with which a restored cluster begins.
const AUTHOR: &str = "leaseward backup restore";

impl State {
    /// Pauses the servers that only a proof of death can fence, and returns their names. Call it before
    /// [`State::anew_as`] if commits may be lost: a proof for the machine known here says nothing of a later one.
    pub fn pause_servers_without_grace(&mut self) -> Vec<ServerName> {
        let mut paused = Vec::new();
        for (name, server) in self.servers.clone() {
            let lacks_grace = |machine: &Arc<Machine>| {
                let level = machine.profile.fence;
                let earned = FenceEarned { level, watchdog_ms: machine.profile.watchdog_ms };
                (level >= server.spec.requires_fence).then(|| server.spec.effective_grace_ms(earned).is_none())
            };
            // Without a known machine that fits, assume the weakest one that does.
            let weakest = FenceEarned { level: server.spec.requires_fence, watchdog_ms: None };
            let known = self.machines.values().filter_map(lacks_grace).max();
            if known.unwrap_or_else(|| server.spec.effective_grace_ms(weakest).is_none()) {
                let mut server = Server::clone(&server);
                let why = "lost commits may have moved it: check that it runs on no machine, then resume it".into();
                server.paused = Some(Pause { why, until: None });
                // A pending move would override the pause.
                if let Placement::Unplaced { next } = &mut server.placement {
                    *next = None;
                }
                self.put(&name, server);
                paused.push(name);
            }
        }
        paused
    }

    /// Returns the state with which a cluster goes on that is restored from this one at `at`, by a wall clock; `None` if
    /// it was restored too often for tokens to grow on.
    #[must_use]
    pub fn anew(&self, at: UnixMillis) -> Option<Self> {
        self.anew_as(Generation(self.generation.0.checked_add(1)?), at)
    }

    /// As [`State::anew`], with numbers above those of all lives before this generation, whichever backups they began with. `None`, too,
    /// if it is no later one than this.
    #[must_use]
    pub fn anew_as(&self, generation: Generation, at: UnixMillis) -> Option<Self> {
        let lives = u64::from(generation.0.checked_sub(self.generation.0).filter(|lives| *lives > 0)?);
        let mut state = self.clone();
        state.generation = generation;
        let revision = self.revision.0.checked_add(lives * ANEW_REVISIONS)?;
        state.revision = Revision(Some(revision).filter(|revision| revision + ANEW_REVISIONS < 1 << REVISION_BITS)?);
        state.now = self.now.max(at);
        let mut events = vec![Event::Restored { from: self.revision, generation: state.generation }];

        // As if new runs had taken their place: what they held stays closed for a whole time to live.
        let sessions: Vec<SessionId> = state.sessions.keys().copied().collect();
        state.finish_sessions(&sessions, SessionEnd::Superseded, &mut events);
        let revision = state.revision;
        let anew = state.machines.iter().map(|(name, machine)| {
            let known = Machine::clone(machine);
            let machine = Machine {
                suspected: None,
                confirmed_dead: false,
                orders_revision: revision,
                modified: revision,
                ..known
            };
            (name.clone(), Arc::new(machine))
        });
        state.machines = anew.collect();
        // Answers speak of grants that are over, and reports of what members had in the old life.
        state.answers = OrdMap::new();
        state.answers_by_expiry = OrdMap::new();
        state.answers_by_age = OrdMap::new();
        state.syncs = OrdMap::new();

        let sets: Vec<_> = state.sets.iter().map(|(name, set)| (name.clone(), set.clone())).collect();
        for (name, mut set) in sets {
            // A rollout that was under way is given up: its version may have turned out to be bad after the backup.
            let common = self.had_instead_of(&name, &set, set.settled()).unwrap_or_else(|| set.settled());
            if let Some(number) = go_on(&mut set, common, lives, self.revision, revision, state.now) {
                state.forget_old_versions(&name, &mut set);
                let message = set.newest().map(|newest| newest.message.clone()).unwrap_or_default();
                events.push(Event::SetPublished {
                    set: name.clone(),
                    version: number,
                    author: AUTHOR.to_owned(),
                    message,
                });
            }
            set.modified = revision;
            state.sets.insert(name, set);
        }
        state.config_bytes = state.sets.values().map(ConfigSet::bytes).sum();
        state.record_events(&events);
        // Whoever watched the old life must list again: what came after the backup never happened.
        state.compacted = revision;
        state.touched.clear();
        Some(state)
    }
}

/// Gives a set a new version with what its members had in `common`, or else the newest, numbered above everything that they may have had.
/// Returns its number; `None` if the set has no version.
fn go_on(
    set: &mut ConfigSet,
    common: u64,
    lives: u64,
    from: Revision,
    revision: Revision,
    now: UnixMillis,
) -> Option<u64> {
    let version = set.versions.get(&common).or_else(|| set.versions.get(&set.head))?;
    let number = set.head + lives * ANEW_VERSIONS;
    let next = Version {
        number,
        parent: version.number,
        author: AUTHOR.to_owned(),
        message: format!("v{} restored from the backup of revision {from}", version.number),
        at: now,
        revision,
        delta: None,
        ..Version::clone(version)
    };
    // Where nobody had had any version yet, an operator looks first.
    set.rollout = set.rollout.take().filter(|rollout| rollout.base == 0).map(|_| {
        Arc::new(Rollout {
            version: number,
            base: 0,
            kept: BTreeMap::new(),
            released: BTreeSet::new(),
            forgiven: BTreeSet::new(),
            halted: Some("the cluster was restored from a backup during the rollout".to_owned()),
            stepped_at: now,
            stepped: revision,
        })
    });
    // What they were made of is in the backup whole.
    let whole = set.versions.iter().map(|(number, version)| {
        let version = match version.delta {
            None => Arc::clone(version),
            Some(_) => Arc::new(Version { delta: None, ..Version::clone(version) }),
        };
        (*number, version)
    });
    set.versions = whole.collect();
    set.versions.insert(number, Arc::new(next));
    set.head = number;
    Some(number)
}
