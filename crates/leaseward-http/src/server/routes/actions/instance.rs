//! Sends actions to the agent that runs a server.
//!
//! Invariants:
//! - An action is authorized and recorded in the audit log before the agent receives it.
//! - An action is sent only to an agent that has shown that it can decode it.
//! - An action runs at most once per idempotency key. Its ID is the revision of its audit record, and only an agent
//!   process that was identified before that record existed may start it.

use leaseward_raft::limits::ACTION_ABANDONED_AFTER;
use leaseward_raft::net::wire::{ActionRequest, AgentQueryKind, AgentQueryResult, ServerAction};
use leaseward_state::audit::Action;
use leaseward_state::{Code, Command, FencingToken, MachineName, Refusal, Revision, ServerName, State};
use tokio::time::Instant;

use crate::api::Api;
use crate::extract::{Write, not_found};
use crate::model::Prediction;
use crate::problem;
use crate::response::Fault;
use crate::server::instances::check_single;
use crate::view::prediction::prediction;

/// One instance of a server, as the target of a request.
pub(super) struct Instance<'a> {
    api: &'a Api,
    /// The request's name in the audit log.
    verb: &'static str,
    server: ServerName,
    pub(super) machine: MachineName,
    pub(super) token: FencingToken,
    agent: String,
}

/// The ID of an action, and whether this request may start it.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    pub(super) id: Revision,
    pub(super) may_start: bool,
}

impl<'a> Instance<'a> {
    /// Finds the server's agent. A dry run ends here.
    pub(super) async fn find(
        api: &'a Api,
        write: &Write,
        state: &State,
        server: &ServerName,
        verb: &'static str,
    ) -> Result<Self, Fault> {
        let found = state.server(server).ok_or_else(|| not_found("server", server))?;
        check_single(state, server, verb).map_err(|refusal| api.refusal_fault(&refusal))?;
        let Some(at) = found.assignment() else {
            let why = format!("{verb} needs a running server, and this one is not running");
            return Err(api.refusal_fault(&Refusal::InUse { kind: "server".into(), name: server.to_string(), why }));
        };

        let (machine, token) = (at.machine.clone(), at.token);
        if write.dry_run {
            let sentence = format!("would request {verb} for {server} on {machine}");
            return Err(Fault::DryRun(Box::new(Prediction { sentence, ..prediction(state, verb.to_owned(), &[]) })));
        }

        let instance = Self { api, verb, server: server.clone(), machine, token, agent: String::new() };
        match api.replica.query_agent(instance.machine.clone(), AgentQueryKind::identify()).await {
            Some(AgentQueryResult::Lines(id)) => Ok(Self { agent: id.concat(), ..instance }),
            Some(AgentQueryResult::Failed { code, why }) => Err(instance.fault(&code, &why)),
            Some(_) => Err(instance.fault(Code::ServerActionFailed.as_str(), "its agent is too old; upgrade it")),
            None => Err(instance.fault(Code::AgentUnreachable.as_str(), "no agent responded")),
        }
    }

    /// Commits the audit record, as step 0 of the request.
    pub(super) async fn record(&self, write: &Write) -> Result<Ticket, Fault> {
        self.record_for(write, &self.server).await
    }

    /// The same for a request that named `server`, which may stand for several instances.
    pub(super) async fn record_for(&self, write: &Write, server: &ServerName) -> Result<Ticket, Fault> {
        let state = self.api.read_linearizable().await?;
        let may_start = self.api.stored_reply(write, 0, &state).is_none();
        if state.token(&self.server.lease()) != Some(self.token) {
            return Err(self.fault(Code::OutdatedView.as_str(), "the server has just stopped or moved"));
        }
        let audit_record = Command::Note(Action { action: self.verb.to_owned(), object: format!("server/{server}") });
        Ok(Ticket { id: self.api.commit_single(write, audit_record).await?.0, may_start })
    }

    /// Polls the agent until the action has ended.
    pub(super) async fn run(&self, ticket: Ticket, action: ServerAction) -> Result<AgentQueryResult, Fault> {
        let (agent, server, token) = (self.agent.clone(), self.server.clone(), self.token);
        let request = ActionRequest { id: ticket.id, agent, may_start: ticket.may_start, server, token, action };
        let (query, mut last_response) = (AgentQueryKind::Act(Box::new(request)), Instant::now());
        while last_response.elapsed() < ACTION_ABANDONED_AFTER {
            match self.api.replica.query_agent(self.machine.clone(), query.clone()).await {
                Some(AgentQueryResult::Pending) => last_response = Instant::now(),
                Some(AgentQueryResult::Failed { code, .. }) if code == Code::Overloaded => break,
                Some(AgentQueryResult::Failed { code, why }) => return Err(self.fault(&code, &why)),
                Some(result) => return Ok(result),
                None => {}
            }
        }
        Err(self.fault(Code::OutcomeUnknown.as_str(), "lost contact with the agent; the action may have run"))
    }

    fn fault(&self, code: &str, reason: &str) -> Fault {
        problem::with_code(code, format!("{} for {} on {}: {reason}", self.verb, self.server, self.machine)).into()
    }
}
