//! Queries a server's candidates about its systemd unit before the spec is committed, to catch mistakes early.
//!
//! The results are advisory. An agent that is down or slow is left out, and the planner relies on later reports.

use futures_util::future::join_all;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::server::{Placement, ServerSpec, escape_warning};
use leaseward_state::unit::{UnitObstacle, UnitTimeouts, unit_of};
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
    /// Why machines cannot run the unit.
    faults: Findings,
    /// What systemd would do around the unit that the guard cannot make safe.
    hazards: Findings,
    warnings: Findings,
    /// The machines on which the unit runs without the lease, unless it can be adopted there.
    strays: Vec<MachineName>,
    unreachable: Vec<MachineName>,
    delegate: Option<String>,
    /// Whether some machine can run the unit, or a machine that was not queried might.
    may_run: bool,
    /// Whether the server already has this unit. The spec is then accepted, because it cannot make matters worse.
    has_same_unit: bool,
    /// Whether it also has these mounts.
    has_same_mounts: bool,
}

/// Each text, with the machines that reported it.
#[derive(Default)]
struct Findings(Vec<(String, Vec<MachineName>)>);

impl Findings {
    fn add(&mut self, machine: &MachineName, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            match self.0.iter_mut().find(|(stored, _)| *stored == text) {
                Some((_, machines)) => machines.push(machine.clone()),
                None => self.0.push((text, vec![machine.clone()])),
            }
        }
    }

    fn texts(&self) -> Vec<String> {
        self.0.iter().map(|(text, machines)| format!("{}: {text}", list(machines))).collect()
    }
}

pub(crate) async fn survey(api: &Api, state: &State, name: &ServerName, spec: &ServerSpec) -> Survey {
    let Some(unit) = spec.unit.clone() else {
        return Survey::default();
    };
    let (has_same_unit, stored) = (unit_of(state, name) == Some(&unit), state.server(name));
    // The cluster refuses this change with the first step to take.
    if !has_same_unit && stored.is_some_and(|it| matches!(it.placement, Placement::Assigned(_) | Placement::Expired(_)))
    {
        return Survey::default();
    }

    let candidates =
        state.machines().filter(|(it, stored)| state.selects(spec, it) && !stored.profile.may_have_control_script());
    let candidates: Vec<_> = candidates.collect();
    let queries = candidates.iter().take(QUERIED_MACHINES_MAX).map(async |(machine, stored)| {
        stored.session?;
        let found = api.replica.query_agent((*machine).clone(), AgentQueryKind::Unit(unit.clone())).await?;
        let setup = AgentQueryKind::UnitSetup { unit: unit.clone(), mounts: spec.mounts.clone() };
        Some((found, api.replica.query_agent((*machine).clone(), setup).await))
    });
    let results = join_all(queries.collect::<Vec<_>>()).await;

    let has_same_mounts = has_same_unit && stored.is_some_and(|it| it.spec.mounts == spec.mounts);
    let mut survey = Survey { server: name.to_string(), unit, has_same_unit, has_same_mounts, ..Survey::default() };
    survey.may_run = candidates.len() > QUERIED_MACHINES_MAX;
    for ((machine, _), result) in candidates.into_iter().zip(results) {
        let (found, setup) = result.unzip();
        survey.add(machine, found);
        if let Some(AgentQueryResult::UnitSetup { hazards, warnings, timeouts_ms }) = setup.flatten() {
            let own = timeouts_ms.map(|(start_ms, stop_ms)| UnitTimeouts { start_ms, stop_ms });
            let overruled = own.map(|own| own.overruled_by(&survey.unit, spec, spec.inherited_timeouts));
            survey.hazards.add(machine, hazards);
            survey.warnings.add(machine, warnings.into_iter().chain(overruled.into_iter().flatten()));
        }
    }
    if spec.mounts.is_empty() && (spec.per_machine || survey.strays.len() == 1) {
        survey.strays.clear();
    }
    survey
}

fn list(machines: &[MachineName]) -> String {
    machines.iter().map(MachineName::as_str).collect::<Vec<_>>().join(", ")
}

impl Survey {
    fn add(&mut self, machine: &MachineName, result: Option<AgentQueryResult>) {
        let Some(AgentQueryResult::Unit { fault, is_stray, delegate }) = result else {
            return self.unreachable.push(machine.clone());
        };
        self.strays.extend(is_stray.then(|| machine.clone()));
        self.delegate = self.delegate.take().or(delegate);
        self.may_run |= fault.is_none();
        self.faults.add(machine, fault);
    }

    fn stray_text(&self) -> Option<String> {
        (!self.strays.is_empty()).then(|| UnitObstacle::Strays(&self.unit, self.strays.iter().collect()).to_string())
    }

    /// Refuses a new unit that is unsafe, or could not start until an operator acts.
    /// A dry run only warns of a unit that runs, because another cluster manager may keep it until the cut-over.
    pub(crate) fn verdict(&self, is_dry_run: bool) -> Result<(), Box<Problem>> {
        if !self.hazards.0.is_empty() && !self.has_same_mounts {
            let reason = format!("server {} would be unsafe on {}", self.server, self.hazards.texts().join("; "));
            let mut problem = problem::of(Code::NoEligibleMachine, reason);
            problem.hint = "correct that and apply again, or leave those machines out of `candidates`".into();
            return Err(problem.into());
        }
        let reason = match self.stray_text().filter(|_| !is_dry_run) {
            _ if self.has_same_unit => return Ok(()),
            Some(strays) => strays,
            None if self.may_run || self.faults.0.is_empty() => return Ok(()),
            None => self.faults.texts().join("; "),
        };
        let mut problem =
            problem::of(Code::NoEligibleMachine, format!("server {} could not start: {reason}", self.server));
        problem.hint = "correct that and apply again, or use --force to have the server wait for it".into();
        Err(problem.into())
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let Self { server, unit, .. } = self;
        let all = [(&self.faults, "cannot run on"), (&self.hazards, "is unsafe on"), (&self.warnings, "on")];
        let faults = all.into_iter().flat_map(|(findings, relation)| {
            findings.texts().into_iter().map(move |text| format!("server {server} {relation} {text}"))
        });

        let unreachable = (!self.unreachable.is_empty()).then(|| {
            format!(
                "cannot check {unit} on {}, whose agent is down or too old; until a current agent connects, the unit can \
                 start there without the lease",
                list(&self.unreachable)
            )
        });

        let delegation = self.delegate.as_ref().map(|program| {
            let fix = match program.as_str() {
                "podman" => "add --cgroups=split to its command",
                _ => "run a container with `podman run --cgroups=split`, or add a fence hook and a long `grace`",
            };
            escape_warning(unit, server, program, fix)
        });

        let strays = self.stray_text().map(|text| match self.has_same_unit {
            true => text,
            false => format!(
                "{unit} still runs on {}; it must be stopped before server {server} can start",
                list(&self.strays)
            ),
        });

        faults.chain(strays).chain(unreachable.filter(|_| !self.has_same_unit)).chain(delegation).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_only_warns_of_a_unit_that_still_runs() {
        let mut survey = Survey { server: "db".into(), unit: "db.service".into(), ..Survey::default() };
        survey
            .add(&"m1".parse().unwrap(), Some(AgentQueryResult::Unit { fault: None, is_stray: true, delegate: None }));
        assert!(survey.verdict(true).is_ok() && survey.verdict(false).is_err());
        assert_eq!(survey.warnings(), ["db.service still runs on m1; it must be stopped before server db can start"]);
    }
}
