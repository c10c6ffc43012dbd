//! Handles requests about timers.

use leaseward_state::access::Permission;
use leaseward_state::audit::Principal;
use leaseward_state::{Code, Revision, SessionId, State, UnixMillis};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::timer::{TimerQuery, TimerResponse};
use crate::replica::rpc::{PeerServer, VIEW_WITHIN};
use crate::runtime::clock::wall_millis;

/// Returns whether a member or a program may send the request.
pub(super) fn permits(state: &State, who: &Principal, query: &TimerQuery) -> bool {
    match query {
        TimerQuery::Needed(machine) => matches!(who, Principal::Member(own) if own == machine),
        // Session IDs are guessable, so a poll must not wait for a session that does not exist yet.
        TimerQuery::Orders(session, _) => state.session(*session).is_some() && state.may_use(who, *session),
        // A spec's environment and a run's output may contain secrets.
        TimerQuery::Get(_) if state.tls().trust.restricts_reads => state.grants(who, &Permission::Operate),
        TimerQuery::Get(_) | TimerQuery::Names => state.grants(who, &Permission::Look),
        TimerQuery::Clock => false,
    }
}

fn orders(state: &State, session: SessionId, known: Revision) -> TimerResponse {
    let Some(session) = state.session(session) else { return TimerResponse::Orders(known, Vec::new()) };
    let new = session.leases.iter().filter_map(|lease| {
        let (name, timer) = state.timer_of(lease)?;
        timer.running().filter(|run| run.attempt.token.revision() > known).map(|run| (name.clone(), run.clone()))
    });
    TimerResponse::Orders(session.leases_revision.max(known), new.collect())
}

impl PeerServer {
    pub(super) async fn answer_timers(&self, query: TimerQuery) -> Result<TimerResponse, (Code, String)> {
        let read = async || match self.forwarder.read().await {
            Ok(now) => Ok(now.state),
            Err(error) => Err((Code::Unavailable, error.to_string())),
        };
        Ok(match query {
            TimerQuery::Needed(machine) => {
                timeout(
                    VIEW_WITHIN,
                    self.view.subscribe([Topic::Timers]).until(|state| state.has_timers_for(&machine)),
                )
                .await
                .ok();
                TimerResponse::Needed(self.view.state().has_timers_for(&machine))
            }
            TimerQuery::Orders(session, known) => {
                let has_news = |state: &State| state.session(session).is_some_and(|it| it.leases_revision > known);
                timeout(VIEW_WITHIN, self.view.subscribe([Topic::Session(session)]).until(has_news)).await.ok();
                orders(&self.view.state(), session, known)
            }
            TimerQuery::Names => TimerResponse::Names(read().await?.timers().map(|(name, _)| name.clone()).collect()),
            TimerQuery::Get(name) => {
                let state = read().await?;
                let history = state.timer_history(&name).cloned().collect();
                TimerResponse::Get(state.timer(&name).cloned().map(Box::new), history)
            }
            TimerQuery::Clock => TimerResponse::Clock(UnixMillis(wall_millis())),
        })
    }
}
