//! Spaces out the moves of a server whose preference check fails wherever the server runs, as under its own load.
//!
//! Invariant: a hold delays only optional moves, and always ends.

use std::sync::Arc;

use super::Preference;
use crate::feature::PROOFS;
use crate::name::ServerName;
use crate::state::State;
use crate::token::ClusterMillis;

/// Moves in a series that are not delayed. Real faults cause this many, for example while a program is upgraded on each
/// machine in turn.
const UNDELAYED_MOVES: u32 = 3;

/// How long the server stays after the last of those moves. The time doubles with each further one.
const HOLD_FIRST_MS: u64 = 30_000;

/// The longest hold. A real fault on the server's machine may have to wait this long.
const HOLD_MAX_MS: u64 = 15 * 60_000;

/// A series ends once the server has been free to move for this long, and has not.
const SERIES_ENDS_AFTER_MS: u64 = 10 * 60_000;

impl Preference {
    fn hold_end(&self) -> ClusterMillis {
        let doubled = |times| HOLD_FIRST_MS.saturating_mul(2_u64.saturating_pow(times)).min(HOLD_MAX_MS);
        ClusterMillis(self.moved_at.0.saturating_add(self.moves.checked_sub(UNDELAYED_MOVES).map_or(0, doubled)))
    }

    fn series_end(&self) -> ClusterMillis {
        ClusterMillis(self.hold_end().0.saturating_add(SERIES_ENDS_AFTER_MS))
    }

    /// Returns the times at which the hold and the report of flapping end.
    pub(super) fn flapping_deadlines(&self) -> impl Iterator<Item = ClusterMillis> {
        [self.hold_end(), self.series_end()].into_iter().filter(|_| self.moves >= UNDELAYED_MOVES)
    }
}

/// Counts the move that this entry begins, if the server's preference check has caused it.
pub(super) fn count_move(state: &mut State, name: &ServerName) {
    let now = state.elapsed();
    if state.feature_level() >= PROOFS
        && state.planned_move(name, state.revision()).is_some_and(|planned| planned.is_preferred)
        && let Some(preference) = state.standbys.preferences.get_mut(name).map(Arc::make_mut)
    {
        preference.moves = if now < preference.series_end() { preference.moves.saturating_add(1) } else { 1 };
        preference.moved_at = now;
    }
}

impl State {
    /// Returns how often in a row a server's preference check has moved it, if that counts as flapping.
    #[must_use]
    pub fn preference_flaps(&self, name: &ServerName) -> Option<u32> {
        let preference = self.standbys.preferences.get(name)?;
        (preference.moves >= UNDELAYED_MOVES && self.elapsed() < preference.series_end()).then_some(preference.moves)
    }

    /// Returns whether a server must stay on its machine for now, because its preference check flaps.
    #[must_use]
    pub fn is_held_for_flapping(&self, name: &ServerName) -> bool {
        self.standbys.preferences.get(name).is_some_and(|preference| self.elapsed() < preference.hold_end())
    }
}
