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

use super::{CAPABILITIES, State};
use crate::event::Event;
use crate::limits::ANEW_REVISIONS;
use crate::session::SessionEnd;
use crate::session::apply::finish_sessions;
use crate::token::{Generation, REVISION_BITS, Revision, SessionId, UnixMillis};

impl State {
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
        let sessions: Vec<SessionId> = state.sessions().map(|(id, _)| *id).collect();
        finish_sessions(&mut state, &sessions, SessionEnd::Superseded, &mut events);
        for capability in CAPABILITIES {
            (capability.restored)(&mut state, self, &mut events);
        }
        state.record_events(&events);
        // Whoever watched the old life must list again: what came after the backup never happened.
        state.compacted = state.revision;
        state.take_touched();
        Some(state)
    }
}
