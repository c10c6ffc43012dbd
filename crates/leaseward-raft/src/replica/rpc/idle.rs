//! Holds an idle agent's long polls until there is something to respond.
//!
//! Invariant: the wait has no effect and discloses nothing. The request that follows it is authorized like any other,
//! so a caller that is revoked meanwhile gets only the refusal.

use leaseward_state::config::Digest;
use leaseward_state::machine::MachinePoll;
use leaseward_state::poll::{Poll, Topic};
use leaseward_state::tls::CertificateStatus;
use leaseward_state::{Revision, State};
use tokio::time::timeout;

use crate::limits::IDLE_POLL_WAIT;
use crate::net::IdlePoll;
use crate::net::caller::{Caller, Credential};
use crate::net::wire::{Hello, RpcRequest};
use crate::replica::rpc::PeerServer;
use crate::replica::rpc::permissions::permits;
use crate::runtime::clock::wall_millis;
use crate::tls::is_due;

impl PeerServer {
    /// Returns the poll's request once it has a response, at once if it will be refused, or after the longest wait.
    pub(super) async fn hold(&self, caller: &Caller, from: &Hello, poll: IdlePoll) -> RpcRequest {
        if self.will_serve(caller, from, &poll.request()) {
            timeout(IDLE_POLL_WAIT, self.await_change(caller, &poll)).await.ok();
        }
        poll.request()
    }

    fn will_serve(&self, caller: &Caller, from: &Hello, request: &RpcRequest) -> bool {
        let is_permitted = self.identify(caller).is_ok_and(|principal| match caller.credential {
            Credential::Plaintext => self.forbids(&caller.origin, from, Some(request)).is_none(),
            _ => permits(&self.view.state(), principal.as_ref(), request),
        });
        is_permitted && self.core_for(from).is_ok()
    }

    async fn await_change(&self, caller: &Caller, poll: &IdlePoll) {
        match (poll, &caller.credential) {
            (IdlePoll::Machine(machine, known) | IdlePoll::View(machine, known), _) => {
                let poll = MachinePoll(machine.clone(), *known);
                // This node may lag, and only the request's read can show that.
                if !poll.is_linearizable() {
                    self.view.subscribe(poll.topics()).until(|state| poll.has_update(state)).await;
                }
            }
            (IdlePoll::Queries(machine), _) => self.agent_queries.pending(machine).await,
            (IdlePoll::Timers(machine), _) => {
                self.view.subscribe([Topic::Timers]).until(|state| state.has_timers_for(machine)).await;
            }
            (IdlePoll::Certificate(status, known), Credential::Machine(certificate)) => {
                let key = certificate.subject.key;
                let changes = self.view.subscribe([Topic::Tls, Topic::Enrolment(key)]);
                changes.until(|state| needs_check_in(state, key, status, *known)).await;
            }
            (IdlePoll::Certificate(..), _) => {}
        }
    }
}

fn needs_check_in(state: &State, key: Digest, status: &CertificateStatus, known: Revision) -> bool {
    let trust = &state.tls().trust;
    // Nothing wakes the poll when a certificate becomes due, so it does not wait if that could happen meanwhile.
    let end_of_wait = wall_millis() + IDLE_POLL_WAIT.as_millis() as u64;
    trust.revision != known
        || is_due(trust, status, end_of_wait)
        || state.enrolment(&key).is_none_or(|it| it.revoked || it.renew || it.status.as_ref() != Some(status))
}
