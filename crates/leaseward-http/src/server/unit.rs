//! Asks a server's candidates about its systemd unit before the spec is committed, so that a slip changes no machine.
//!
//! The answers are advisory. An agent that is down or slow is left out, and the planner relies on later reports.

use futures_util::future::join_all;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::feature::UNITS;
use leaseward_state::internal::{ServerExtension, UnitObstacle, escape_warning, unit_of};
use leaseward_state::server::ServerSpec;
use leaseward_state::{Code, MachineName, ServerName, State};

use crate::api::Api;
use crate::model::Problem;
use crate::problem;

/// A spec without `candidates` may match thousands of machines.
const QUERIED_MACHINES_MAX: usize = 32;

/// What the candidates know of a server's unit.
#[derive(Default)]
pub(crate) struct Survey {
    server: String,
    unit: String,
    /// Each fault, with the machines that have it.
    faults: Vec<(String, Vec<MachineName>)>,
    /// The machines on which the unit runs without the lease, unless it can be adopted there.
    strays: Vec<MachineName>,
    unanswered: Vec<MachineName>,
    delegate: Option<String>,
    /// Whether some machine can run the unit, or one that was not asked might.
    may_run: bool,
    /// Whether the server already has this unit. The spec is then accepted, because it cannot make matters worse.
    is_known: bool,
}

pub(crate) async fn survey(
    api: &Api,
    state: &State,
    name: &ServerName,
    spec: &ServerSpec,
    added: &ServerExtension,
) -> Survey {
    let Some(unit) = added.unit.clone().filter(|_| state.feature_level() >= UNITS) else { return Survey::default() };
    let candidates =
        state.machines().filter(|(it, known)| state.selects(spec, it) && !known.profile.may_have_control_script());
    let candidates: Vec<_> = candidates.collect();
    let query = &AgentQueryKind::Unit(unit.clone());
    let asks = candidates.iter().take(QUERIED_MACHINES_MAX).map(async |(machine, known)| match known.session {
        Some(_) => api.replica.told((*machine).clone(), query.clone()).await,
        None => None,
    });
    let answers = join_all(asks.collect::<Vec<_>>()).await;

    let is_known = unit_of(state, name) == Some(&unit);
    let mut survey = Survey { server: name.to_string(), unit, is_known, ..Survey::default() };
    survey.may_run = candidates.len() > QUERIED_MACHINES_MAX;
    for ((machine, _), answer) in candidates.into_iter().zip(answers) {
        survey.add(machine, answer);
    }
    if spec.mounts.is_empty() && (added.per_machine || survey.strays.len() == 1) {
        survey.strays.clear();
    }
    survey
}

fn list(machines: &[MachineName]) -> String {
    machines.iter().map(MachineName::as_str).collect::<Vec<_>>().join(", ")
}

impl Survey {
    fn add(&mut self, machine: &MachineName, answer: Option<AgentQueryResult>) {
        let Some(AgentQueryResult::Unit { fault, is_stray, delegate }) = answer else {
            return self.unanswered.push(machine.clone());
        };
        self.strays.extend(is_stray.then(|| machine.clone()));
        self.delegate = self.delegate.take().or(delegate);
        let Some(fault) = fault else { return self.may_run = true };
        match self.faults.iter_mut().find(|(known, _)| *known == fault) {
            Some((_, machines)) => machines.push(machine.clone()),
            None => self.faults.push((fault, vec![machine.clone()])),
        }
    }

    fn stray_text(&self) -> Option<String> {
        (!self.strays.is_empty()).then(|| UnitObstacle::Strays(&self.unit, self.strays.iter().collect()).to_string())
    }

    /// Refuses a new unit that could not start until an operator acts.
    pub(crate) fn verdict(&self) -> Result<(), Box<Problem>> {
        let faults = self.faults.iter().map(|(why, machines)| format!("{}: {why}", list(machines)));
        let why = match self.stray_text() {
            _ if self.is_known => return Ok(()),
            Some(strays) => strays,
            None if self.may_run || self.faults.is_empty() => return Ok(()),
            None => faults.collect::<Vec<_>>().join("; "),
        };
        let mut problem =
            problem::of(Code::NoEligibleMachine, format!("server {} could not start: {why}", self.server));
        problem.hint = "correct that and apply again, or use --force to have the server wait for it".into();
        Err(problem.into())
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let Self { server, unit, .. } = self;
        let faults = self
            .faults
            .iter()
            .map(|(why, machines)| format!("server {server} cannot run on {}: {why}", list(machines)));
        let unanswered = (!self.unanswered.is_empty()).then(|| {
            format!(
                "cannot check {unit} on {}, whose agent is down or too old; until a current agent connects, the unit can \
                 start there without the lease",
                list(&self.unanswered)
            )
        });
        let delegation = self.delegate.as_ref().map(|program| {
            let fix = match program.as_str() {
                "podman" => "add --cgroups=split to its command",
                _ => "run a container with `podman run --cgroups=split`, or add a fence hook and a long `grace`",
            };
            escape_warning(unit, server, program, fix)
        });
        faults.chain(self.stray_text()).chain(unanswered.filter(|_| !self.is_known)).chain(delegation).collect()
    }
}
