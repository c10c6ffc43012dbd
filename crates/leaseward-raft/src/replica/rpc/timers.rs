//! Handles the released requests about timers.

use leaseward_state::access::Permission;
use leaseward_state::audit::Principal;
use leaseward_state::poll::Poll;
use leaseward_state::timer::TimerPoll;
use leaseward_state::{Code, State, UnixMillis};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::timer::{TimerQuery, TimerResponse};
use crate::replica::rpc::{LONG_POLL_TIMEOUT, PeerServer};
use crate::runtime::clock::wall_millis;

/// Returns whether a member or a program may send the request.
pub(super) fn permits(state: &State, principal: &Principal, query: &TimerQuery) -> bool {
    match query {
        TimerQuery::Needed(machine) => matches!(principal, Principal::Member(own) if own == machine),
        TimerQuery::Orders(session, known) => TimerPoll(*session, *known).permits(state, principal),
        // A spec's environment and a run's output may contain secrets.
        TimerQuery::Get(_) if state.restricts_reads() => state.grants(principal, &Permission::Operate),
        TimerQuery::Get(_) | TimerQuery::Names => state.grants(principal, &Permission::Look),
        TimerQuery::Clock => false,
    }
}

impl PeerServer {
    pub(super) async fn handle_timers(&self, query: TimerQuery) -> Result<TimerResponse, (Code, String)> {
        let read = async || match self.forwarder.read().await {
            Ok(now) => Ok(now.state),
            Err(error) => Err((Code::Unavailable, error.to_string())),
        };
        Ok(match query {
            TimerQuery::Needed(machine) => {
                timeout(
                    LONG_POLL_TIMEOUT,
                    self.view.subscribe([Topic::Timers]).until(|state| state.has_timers_for(&machine)),
                )
                .await
                .ok();
                TimerResponse::Needed(self.view.state().has_timers_for(&machine))
            }
            TimerQuery::Orders(session, known) => {
                let (revision, runs) = self.poll(TimerPoll(session, known)).await?.into_released();
                TimerResponse::Orders(revision, runs)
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
