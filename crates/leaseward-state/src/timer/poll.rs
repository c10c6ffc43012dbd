//! The polls with which a worker receives its runs, and the requests to stop them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Run, StoppedRuns};
use crate::audit::Principal;
use crate::format::orders::{Extended, Orders};
use crate::format::withheld::OrderedSpec;
use crate::name::TimerName;
use crate::poll::{Poll, Respond, Topic};
use crate::record::stored::DocRow;
use crate::state::State;
use crate::token::{FencingToken, Revision, SessionId};

/// Waits for the attempts that a worker was assigned after the revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerPoll(pub SessionId, pub Revision);

impl Poll for TimerPoll {
    /// Session IDs are guessable, so a poll must not wait for a session that does not exist yet.
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        state.session(self.0).is_some() && state.may_use(principal, self.0)
    }

    fn is_unprivileged(&self) -> bool {
        true
    }

    fn is_linearizable(&self) -> bool {
        false
    }

    fn topics(&self) -> Vec<Topic> {
        vec![Topic::Session(self.0)]
    }

    fn has_update(&self, state: &State) -> bool {
        let Self(id, known_revision) = self;
        state.session(*id).is_some_and(|session| session.leases_revision > *known_revision)
    }
}

impl Respond for TimerPoll {
    /// The revision for the next poll, and the attempts to start.
    type Response = Extended<(Revision, Vec<(TimerName, Run)>)>;

    fn respond(&self, state: &State) -> Self::Response {
        let &Self(id, known_revision) = self;
        let Some(session) = state.session(id) else { return Extended::new(state, (known_revision, Vec::new())) };

        let new = session.leases.iter().filter_map(|lease| {
            let (name, timer) = state.timer_of(lease)?;
            timer
                .running()
                .filter(|run| run.attempt.token.revision() > known_revision)
                .map(|run| (name.clone(), run.clone()))
        });
        Extended::new(state, (session.leases_revision.max(known_revision), new.collect()))
    }
}

impl Orders for (Revision, Vec<(TimerName, Run)>) {
    fn specs(&mut self) -> Vec<OrderedSpec<'_>> {
        self.1.iter_mut().map(|(name, run)| OrderedSpec::Timer(name, &mut run.spec)).collect()
    }
}

/// Waits until a worker must stop an attempt other than the listed ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerStopsPoll(pub SessionId, pub BTreeMap<TimerName, FencingToken>);

impl Poll for TimerStopsPoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        TimerPoll(self.0, Revision(0)).permits(state, principal)
    }

    fn is_unprivileged(&self) -> bool {
        true
    }

    fn is_linearizable(&self) -> bool {
        false
    }

    fn topics(&self) -> Vec<Topic> {
        vec![Topic::Table(StoppedRuns::TABLE.into())]
    }

    fn has_update(&self, state: &State) -> bool {
        self.respond(state).iter().any(|(name, token)| self.1.get(name) != Some(token))
    }
}

impl Respond for TimerStopsPoll {
    /// All attempts that the worker must stop.
    type Response = BTreeMap<TimerName, FencingToken>;

    fn respond(&self, state: &State) -> Self::Response {
        let stopped = state.session(self.0).into_iter().flat_map(|session| &session.leases).filter_map(|lease| {
            let (name, timer) = state.timer_of(lease)?;
            let token = timer.running()?.attempt.token;
            state.is_attempt_stopped(name, token).then(|| (name.clone(), token))
        });
        stopped.collect()
    }
}
