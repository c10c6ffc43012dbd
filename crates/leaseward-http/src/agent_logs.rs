//! Reads a log from the agent of the machine that stores it, for servers and timers.

use leaseward_raft::limits::AGENT_QUERY_TIMEOUT;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::{Code, MachineName, State};

use crate::api::Api;
use crate::model::Problem;
use crate::problem;

/// Returns the lines that an agent has for a query about the log of `owner`, or `None` if it has none.
pub(crate) async fn query_lines(
    api: &Api,
    state: &State,
    owner: &str,
    machine: &MachineName,
    query: AgentQueryKind,
) -> Result<Option<Vec<String>>, Box<Problem>> {
    let unreachable = |why: String| {
        problem::of(Code::AgentUnreachable, format!("cannot read the logs of {owner} from {machine}: {why}"))
    };
    if state.machine(machine).is_none_or(|at| at.session.is_none()) {
        return Err(unreachable("its agent is not connected".into()).into());
    }
    match api.replica.query_agent(machine.clone(), query).await {
        Some(AgentQueryResult::Lines(lines)) => Ok(Some(lines)),
        Some(AgentQueryResult::Failed { code, why }) => {
            Err(problem::with_code(&code, format!("{machine}: {why}")).into())
        }
        Some(_) => Ok(None),
        None => {
            Err(unreachable(format!("timed out after {} s waiting for its agent", AGENT_QUERY_TIMEOUT.as_secs()))
                .into())
        }
    }
}
