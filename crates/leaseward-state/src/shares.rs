//! Keeps clients from using up the sessions, leases and queue entries that machines and other clients need.
//!
//! Invariants:
//! - However many sessions clients and timer workers have, every machine can open its own.
//! - The last eighth of each limit is only for tokens that hold little.

use std::collections::BTreeMap;

use crate::audit::Principal;
use crate::command::Command;
use crate::feature::CLIENT_SHARES;
use crate::kv::command::KvCommand;
use crate::kv::error::KvError;
use crate::limits::{LEASES_MAX, MACHINES_MAX, SESSIONS_MAX};
use crate::name::TokenName;
use crate::refusal::Refusal;
use crate::session::Session;
use crate::state::State;

/// A token with fewer holds little.
pub(crate) const SMALL_SHARE: usize = 500;

/// Something of which clients may hold only so many.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// Sessions, including those of key leases.
    Sessions,
    /// Leases.
    Leases,
    /// The entries of all leases' queues.
    Waiters,
}

impl Pool {
    /// Every pool.
    pub const ALL: [Self; 3] = [Self::Sessions, Self::Leases, Self::Waiters];

    /// Returns the plural noun for messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sessions => "open sessions",
            Self::Leases => "leases",
            Self::Waiters => "waiters",
        }
    }

    /// Returns the total at which clients get no more.
    #[must_use]
    pub fn limit(self) -> usize {
        match self {
            // A machine has one session for its servers, and one for its timers.
            Self::Sessions => SESSIONS_MAX - 2 * MACHINES_MAX,
            Self::Leases | Self::Waiters => LEASES_MAX,
        }
    }

    /// Returns the total at which a token that holds many gets no more.
    #[must_use]
    pub fn limit_of_large_holders(self) -> usize {
        self.limit() / 8 * 7
    }

    /// Returns how many there are.
    #[must_use]
    pub fn total(self, state: &State) -> usize {
        match self {
            Self::Sessions => state.sessions.len(),
            Self::Leases => state.leases.len(),
            Self::Waiters => state.leases.waiter_count(),
        }
    }

    /// Returns the token that holds the most, and how many. Takes linear time.
    #[must_use]
    pub fn largest_holder(self, state: &State) -> Option<(&TokenName, usize)> {
        let mut counts = BTreeMap::<_, usize>::new();
        for (token, session) in sessions_of_tokens(state) {
            *counts.entry(token).or_default() += self.held_by(state, session);
        }
        counts.into_iter().max_by_key(|(_, count)| *count)
    }

    fn held_by(self, state: &State, session: &Session) -> usize {
        match self {
            Self::Sessions => 1,
            Self::Leases => session.leases.len(),
            Self::Waiters => state.leases.waiters_of(session.id),
        }
    }

    /// Checks that a client may have one more.
    pub(crate) fn check_limit(self, state: &State) -> Result<(), Refusal> {
        if self.total(state) < self.limit() || !has_shares(state) {
            return Ok(());
        }
        Err(Refusal::TooMany { what: self.name().into(), max: self.limit() as u64 })
    }

    fn check_share(self, state: &State, token: &TokenName) -> Result<(), Refusal> {
        let max = self.limit_of_large_holders();
        let own = sessions_of_tokens(state).filter(|(opener, _)| *opener == token);
        let mut running_sums = own.scan(0, |sum, (_, session)| {
            *sum += self.held_by(state, session);
            Some(*sum)
        });
        if self.total(state) < max || running_sums.all(|sum| sum < SMALL_SHARE) {
            return Ok(());
        }
        let what = format!("{}, while token {token} has {SMALL_SHARE} or more of them", self.name());
        Err(Refusal::TooMany { what, max: max as u64 })
    }
}

pub(crate) fn has_shares(state: &State) -> bool {
    state.feature_level() >= CLIENT_SHARES
}

fn sessions_of_tokens(state: &State) -> impl Iterator<Item = (&TokenName, &Session)> {
    let opened = state.sessions.openers().filter_map(|(id, opener)| Some((opener.token()?, id)));
    opened.chain(state.kv.owned_sessions()).filter_map(|(token, id)| Some((token, state.session(id)?)))
}

/// Checks that a command stays within the share of the token that sends it.
pub(crate) fn check_shares(state: &State, principal: &Principal, command: &Command) -> Result<(), Refusal> {
    let Some(token) = principal.token().filter(|_| has_shares(state)) else { return Ok(()) };
    if matches!(KvCommand::of(command), Some(KvCommand::Grant { .. })) {
        return Pool::Sessions.check_share(state, token).map_err(|_| KvError::TooManyLeases.into());
    }
    if matches!(command, Command::OpenSession { .. } | Command::AcquireOpening { .. }) {
        Pool::Sessions.check_share(state, token)?;
    }

    match command {
        Command::Atomic { commands, .. } => commands.iter().try_for_each(|part| check_shares(state, principal, part)),
        Command::Acquire(acquire) | Command::AcquireOpening { acquire, .. } => match state.lease(&acquire.lease) {
            None => Pool::Leases.check_share(state, token),
            // A retry must learn that it holds the lease.
            Some(lease) if lease.grant().is_some_and(|grant| grant.session == acquire.session) => Ok(()),
            Some(_) if acquire.wait => Pool::Waiters.check_share(state, token),
            Some(_) => Ok(()),
        },
        _ => Ok(()),
    }
}
