//! An empty cluster in memory, so that specs are validated by the state machine's own rules.

use leaseward_core::internal::check_zone;
use leaseward_core::internal::problems::{check_timeout_warning, reload_warning_among};
use leaseward_state::lease::LeaseCommand;
use leaseward_state::notify::NotifyCommand;
use leaseward_state::service::ServiceAction;
use leaseward_state::timer::TimerCommand;
use leaseward_state::unit::unit_of;
use leaseward_state::{BadName, Command, Entry, Refusal, Reply, ServerName, State, Term};

use super::Spec;
use super::delegation::fence_warning;
use super::variables::variable_warning;
use crate::model::{Policy, Problem};
use crate::problem::invalid;
use crate::server::spec::ServerFile;
use crate::timer::spec::{crontab_warnings, timer_warnings};

const TERM: Term = Term(1);

pub(super) struct Scratch {
    state: State,
    /// Whether servers get their `after` and `with`. Without these links, they can be defined in any order.
    pub(super) is_linking: bool,
}

fn refusal_problem(refusal: Refusal) -> Box<Problem> {
    match refusal {
        Refusal::InUse { kind, name, why } => invalid(format!("{kind} {name}: {why}")),
        Refusal::Ttl { .. } => invalid(format!("`max_ttl`: {refusal}")),
        _ => invalid(refusal.to_string()),
    }
}

fn parse<T: std::str::FromStr<Err = BadName>>(name: &str) -> Result<T, Box<Problem>> {
    name.parse().map_err(|error| invalid(format!("`name`: {error}")))
}

impl Scratch {
    pub(super) fn new() -> Self {
        Self { state: State::default(), is_linking: false }
    }

    fn apply(&mut self, command: Command) -> Result<(), Box<Problem>> {
        let (revision, at, elapsed) = (self.state.revision().next(), self.state.now(), self.state.elapsed());
        match self.state.apply(&Entry { revision, term: TERM, at, elapsed, request: command.into() }).reply {
            Reply::Refused(refusal) => Err(refusal_problem(refusal)),
            _ => Ok(()),
        }
    }

    /// Defines an object, without its references to undefined ones. `live` is its spec in the real cluster, which may
    /// keep values that only an earlier release accepted.
    pub(super) fn put(&mut self, name: &str, spec: &Spec, live: Option<&Spec>) -> Result<(), Box<Problem>> {
        let state = &self.state;
        let command = match spec {
            Spec::Policy(file) => {
                let policy = Box::new(file.to_policy(&Policy::from(state.policy())).into_stored()?);
                self.apply(Command::PutPolicy { policy, if_version: None })?;
                file.keys().validate()?;
                LeaseCommand::SetMaxTtl { ttl_ms: file.max_ttl.millis() }.into()
            }
            Spec::Receiver(file) => {
                NotifyCommand::Put { spec: file.to_stored()?.into(), name: parse(name)?, if_version: None }.into()
            }
            Spec::Set(file) => {
                file.validate()?;
                let current = if let Some(Spec::Set(live)) = live { live.ignore.clone() } else { Vec::new() };
                let (spec, extension) = file.to_checked(&current)?;
                let set = parse(name)?;
                let stored = state.set_extension(&set);
                Command::PutSet { set, spec: spec.into(), if_version: None }.extended(extension, stored)
            }
            Spec::Server(file) => {
                // A spec with a `todo` is valid. It is refused only when it is applied.
                let finished = ServerFile { todo: Vec::new(), ..file.clone() };
                let mut stored = finished.to_stored()?;
                let server = parse(name)?;
                // A faulty file is also tried without some of its keys, which may have defined the other form.
                if state.server(&server).is_some() && state.is_per_machine(&server) != stored.per_machine {
                    return Self::new().put(name, spec, live);
                }

                let is_linked = |other: &ServerName| self.is_linking && state.server(other).is_some();
                stored.after.retain(is_linked);
                stored.with.take_if(|other| !is_linked(other));
                stored.with_service.take_if(|service| !self.is_linking || state.service(service).is_none());
                Command::replace_server(state, server, stored, None)
            }
            Spec::Service(file) => {
                let (mut spec, extension) = file.to_stored()?;
                let service = parse(name)?;
                spec.candidates.retain(|server| state.server(server).is_some());
                if extension.validate(&spec).is_err() {
                    // Too few candidates are defined.
                    return Ok(());
                }
                ServiceAction::Put { spec, if_version: None }
                    .on(&service)
                    .extended(extension, state.service_extension(&service))
            }
            Spec::Timer(file) => {
                let (spec, extension) = file.to_stored().map_err(refusal_problem)?;
                let timer = parse(name)?;
                if !matches!(live, Some(Spec::Timer(live)) if live.time_zone == file.time_zone) {
                    check_zone(&spec.schedule, None).map_err(refusal_problem)?;
                }
                let stored = state.timer_extension(&timer);
                Command::from(TimerCommand::Put(timer, spec.into(), None)).extended(extension, stored)
            }
        };

        self.apply(command)
    }

    /// Returns the warnings about a valid spec. `is_complete` says whether all other objects are defined.
    pub(super) fn warnings(&self, name: &str, spec: &Spec, is_complete: bool) -> Vec<String> {
        let missing_sets = |sets: &[String]| -> Vec<String> {
            let is_missing = |set: &&String| !self.state.sets().any(|(known, _)| known.as_str() == set.as_str());
            let warning = |set| {
                format!(
                    "`config` names {set}, but sets/{set}.toml is missing; {name} waits until that set is published"
                )
            };
            sets.iter().filter(|set| is_complete && is_missing(set)).map(warning).collect()
        };
        match spec {
            Spec::Server(file) => {
                let Ok(spec) = file.to_spec() else { return Vec::new() };
                let checks = [fence_warning, variable_warning, check_timeout_warning];
                missing_sets(&file.config)
                    .into_iter()
                    .chain(checks.into_iter().filter_map(|check| check(name, &spec)))
                    .collect()
            }
            Spec::Set(file) if is_complete => {
                let servers = self.state.per_machine_servers().chain(self.state.servers());
                let servers = servers.map(|(name, it)| (name.as_str(), &it.spec, unit_of(&self.state, name).is_some()));
                Vec::from_iter(reload_warning_among(name, &file.into(), servers))
            }
            Spec::Timer(file) => {
                let of_schedule = file.to_stored().map(|(spec, _)| timer_warnings(&spec.schedule, file.random_delay));
                [of_schedule.unwrap_or_default(), crontab_warnings(file), missing_sets(&file.config)].concat()
            }
            _ => Vec::new(),
        }
    }
}
