//! Derives the initial state of a new cluster generation from a backup.
//!
//! Invariants:
//! - Fencing tokens, revisions, session IDs and version numbers continue above anything that the previous
//!   generation may have issued after the backup.
//! - Every session ends, and no lease is granted again before its holder's TTL has passed.
//!   The session of a key lease stays for one more TTL instead, so that its keys outlast their holder.
//! - Servers count as lost, and need a fencing proof or a grace period as after any loss.
//! - The data in the backup is otherwise preserved.
//!
//! Server instances that were started after the backup are unknown here. The caller of the restore must wait until
//! their leases have expired. For clients' leases, the new generation waits (`restore_wait.rs`).

use super::{CAPABILITIES, State};
use crate::event::Event;
use crate::limits::RESTORE_SKIPPED_REVISIONS;
use crate::rules::SafetyRule;
use crate::session::SessionEnd;
use crate::session::apply::finish_sessions;
use crate::token::{Generation, REVISION_BITS, Revision, SessionId, UnixMillis};

impl State {
    /// Returns the initial state of a cluster restored from this one at wall-clock time `at`; `None` if too many
    /// restores have exhausted the token range.
    #[must_use]
    pub fn restored(&self, at: UnixMillis) -> Option<Self> {
        self.restored_as(Generation(self.generation.0.checked_add(1)?), at)
    }

    /// As [`State::restored`], with numbers above those of all earlier generations, whichever backups they began with. Also
    /// `None` if the given generation is not later than this state's.
    #[must_use]
    pub fn restored_as(&self, generation: Generation, at: UnixMillis) -> Option<Self> {
        let generations =
            u64::from(generation.0.checked_sub(self.generation.0).filter(|generations| *generations > 0)?);
        let mut state = self.clone();
        state.generation = generation;
        let skipped = if SafetyRule::RestoreTokens.is_disabled() { 1 } else { generations * RESTORE_SKIPPED_REVISIONS };
        let revision = self.revision.0.checked_add(skipped)?;
        state.revision =
            Revision(Some(revision).filter(|revision| revision + RESTORE_SKIPPED_REVISIONS < 1 << REVISION_BITS)?);
        state.advance_clocks(at, self.elapsed);
        let mut events = vec![Event::Restored { from: self.revision, generation: state.generation }];

        // Sessions end as if superseded: their leases are withheld for a full TTL.
        let mut sessions: Vec<SessionId> = state.sessions().map(|(id, _)| *id).collect();
        if SafetyRule::KeyRestoreLeases.is_disabled() {
            sessions.extend(self.kv.leases().filter_map(|id| Some(self.kv.lease(id)?.session)));
        }
        finish_sessions(&mut state, &sessions, SessionEnd::Superseded, &mut events);
        for capability in CAPABILITIES {
            (capability.restored)(&mut state, self, &mut events);
        }
        state.record_events(&events);
        // Watchers of the previous generation must list again, because changes after the backup are lost.
        state.compacted = state.revision;
        state.take_touched();
        Some(state)
    }
}
