//! The routes that belong to no capability, grouped by resource.

pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod join_tokens;
pub(crate) mod leases;
pub(crate) mod machines;
pub(crate) mod nodes;
pub(crate) mod operations;
pub(crate) mod policy;
pub(crate) mod sessions;
pub(crate) mod sign_in;
pub(crate) mod tls;
pub(crate) mod tokens;
pub(crate) mod transaction;
pub(crate) mod whatif;
pub(crate) mod whoami;

use leaseward_state::{Code, Refusal};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::api::Api;
use crate::problem;
use crate::response::Fault;

/// The prefix filter and pagination of a list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListParams {
    /// Return only names with this prefix.
    #[serde(default)]
    pub(crate) prefix: String,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    pub(crate) limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    pub(crate) page: Option<String>,
}

/// The parameters of a request that takes a machine's place in the cluster away.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemovalParams {
    /// Proceed even if servers run on the machine. With TLS, they are killed without a clean stop.
    #[serde(default)]
    pub(crate) force: bool,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct CandidatesParams {
    /// Accept the spec even if no known machine meets its requirements.
    #[serde(default)]
    pub(crate) force: bool,
}

/// Refuses a spec of a `kind` in the same words as a server.
pub(crate) fn no_eligible_machine(kind: &str, reasons: &str) -> Box<crate::model::Problem> {
    problem::of(Code::NoEligibleMachine, format!("no machine meets the {kind}'s requirements: {reasons}")).into()
}

/// Returns the fault for a removal that needs `force`.
pub(crate) fn needs_force(refusal: &Refusal) -> Fault {
    let mut problem = problem::of(Code::WrongState, refusal.to_string());
    "run `leaseward machine drain` first, or pass --force (`force=true` in the API)".clone_into(&mut problem.hint);
    problem.into()
}

/// Refuses a read on a quarantined node, whose state is out of date, unless the caller accepts a stale one.
pub(crate) fn check_not_quarantined(api: &Api, stale: bool) -> Result<(), Fault> {
    match api.replica.status().quarantined {
        Some(reason) if !stale => Err(problem::of(Code::Quarantined, reason).into()),
        _ => Ok(()),
    }
}
