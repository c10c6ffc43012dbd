//! Derives waiting times and warnings from the cluster's server specs.
//!
//! Both are advisory, so specs that cannot be read are left out and never fail a command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_core::internal::problems::reload_warning_among;
use leaseward_http::desired::Spec;
use leaseward_http::inherited_timeouts;
use leaseward_http::model::{Operation, ServerFile, ServerList, SetPolicy};
use leaseward_state::config::spec::SetSpec;
use leaseward_state::limits::{START_TIMEOUT_MS, STOP_GRACE_MS};
use leaseward_state::server::{DRAIN_BASE, DRAIN_MARGIN, INSTANCE_SOAK, ServerSpec, cycle_time, stop_time};

use crate::output::printer::note;
use crate::session::Session;

/// The cluster's server specs, from which commands derive their timeouts.
#[derive(Default)]
pub(crate) struct Specs {
    /// The spec and the current or last machine of each server, by name.
    servers: BTreeMap<String, (ServerSpec, Option<String>)>,
    /// The number of instances of each per-machine server.
    instance_counts: BTreeMap<String, u32>,
    /// The servers that are systemd units.
    units: BTreeSet<String>,
}

impl Specs {
    pub(crate) async fn fetch(session: &Session) -> Self {
        let Ok(list) = session.api.list::<ServerList>("/v1/servers").await else { return Self::default() };
        let counts =
            list.per_machine.iter().map(|server| (server.name.clone(), server.instances.len() as u32)).collect();
        let units = list.items.iter().chain(&list.per_machine).filter(|server| server.spec.unit.is_some());
        let units = units.map(|server| server.name.clone()).collect();
        let servers = list.items.into_iter().chain(list.per_machine);
        let specs = servers.filter_map(|server| {
            Some((server.name, (with_estimated_timeouts(&server.spec)?, server.machine.or(server.last_machine))))
        });
        Self { servers: specs.collect(), instance_counts: counts, units }
    }

    /// Returns how long an operation may take within the specs' timeouts.
    pub(crate) fn operation_time(&self, operation: &Operation) -> Duration {
        let name = operation.subject.split_once('/').map_or("", |(_, name)| name);
        match operation.verb.as_str() {
            "stop" => self.total([name], stop_time),
            // A failed move is rolled back.
            "move" => self.restart_time(name).saturating_mul(2),
            "drain" => {
                let on_machine = self.servers.iter().filter(|(_, (_, machine))| machine.as_deref() == Some(name));
                self.total(on_machine.map(|(name, _)| name.as_str()), cycle_time)
                    .saturating_add(DRAIN_BASE + DRAIN_MARGIN)
            }
            // A start may have to wait for a stop.
            _ => self.restart_time(name),
        }
    }

    /// Returns how long it may take to stop and start a server and those linked to it.
    pub(crate) fn restart_time(&self, name: &str) -> Duration {
        let once = self.total([name], cycle_time);
        // A rollout has one step for each instance, and one for the hand-over.
        self.instance_counts
            .get(name)
            .map_or(once, |count| once.saturating_add(INSTANCE_SOAK).saturating_mul(count + 1))
    }

    /// Returns how long a rollout may show no progress. A failed reload runs again for the previous version.
    pub(crate) fn rollout_step_time(&self, policy: &SetPolicy) -> Duration {
        let set = SetSpec::from(policy);
        let hooks = [&set.check, &set.reload, &set.reload].into_iter().flatten().map(|hook| {
            let server = hook.server.as_ref().and_then(|name| self.servers.get(name.as_str()));
            Duration::from_millis(hook.timeout_ms) + server.map_or(Duration::ZERO, |(spec, _)| cycle_time(spec))
        });
        hooks.sum::<Duration>() + Duration::from_millis(set.rollout.bake_ms)
    }

    /// Warns if a set's reload cannot reach its server.
    pub(crate) fn warn_about_reload(&self, set: &str, policy: &SetPolicy) {
        let servers = self.servers.iter().map(|(name, (spec, _))| (name.as_str(), spec, self.units.contains(name)));
        if let Some(warning) = reload_warning_among(set, &policy.into(), servers) {
            note!("warning: {warning}");
        }
    }

    /// Adds up the times of these servers and of all that `after` or `with` links to them, in either direction.
    fn total<'a>(&self, names: impl IntoIterator<Item = &'a str>, time: fn(&ServerSpec) -> Duration) -> Duration {
        let mut links = Vec::new();
        for (name, (spec, _)) in &self.servers {
            links.extend(spec.after.iter().chain(&spec.with).map(|other| [name.clone(), other.to_string()]));
        }
        let mut group: BTreeSet<String> = names.into_iter().map(str::to_owned).collect();
        while let Some(index) = links.iter().position(|link| link.iter().any(|name| group.contains(name))) {
            group.extend(links.swap_remove(index));
        }
        let times = group.iter().filter_map(|name| self.servers.get(name)).map(|(spec, _)| time(spec));
        times.fold(Duration::ZERO, Duration::saturating_add)
    }
}

/// Returns a spec with estimated timeouts. Only its machines know the timeouts that it inherits from a unit.
pub(crate) fn with_estimated_timeouts(file: &ServerFile) -> Option<ServerSpec> {
    /// systemd's default.
    const UNIT_TIMEOUT_MS: u64 = 90_000;
    let mut spec = file.to_spec().ok()?;
    let inherited = inherited_timeouts(file);
    spec.start_timeout_ms = if inherited.start { UNIT_TIMEOUT_MS } else { spec.start_timeout_ms };
    spec.stop_grace_ms = if inherited.stop { UNIT_TIMEOUT_MS } else { spec.stop_grace_ms };
    Some(spec)
}

/// Returns whether a stored spec has the failure limit that was the default below feature level 30, and its file has none.
pub(crate) fn has_former_failure_limit(live: &Spec, file: &Spec) -> bool {
    const FORMER_LIMIT: u32 = 6;
    let limit = |spec: &ServerFile| spec.restart.as_ref()?.cluster;
    matches!((live, file), (Spec::Server(live), Spec::Server(file)) if (limit(live), limit(file)) == (Some(FORMER_LIMIT), None))
}

/// Says what `diff` does not count as a difference, although `apply` changes it.
pub(crate) fn note_former_failure_limit(name: &str) {
    note!(
        "server {name} still has `restart.cluster = 6`, the default of earlier releases; apply its file to remove that"
    );
}

/// Returns a stored spec without the defaults that earlier releases stored for its file: the timeouts that it leaves
/// to a unit, and the failure limit. An upgrade alone must not look like drift.
pub(crate) fn without_stored_defaults(live: &Spec, file: &Spec) -> Spec {
    let has_former_limit = has_former_failure_limit(live, file);
    let (Spec::Server(stored), Spec::Server(file)) = (live, file) else { return live.clone() };
    let (mut stored, inherited) = (stored.clone(), inherited_timeouts(file));
    stored.start_timeout.take_if(|timeout| inherited.start && timeout.millis() == START_TIMEOUT_MS);
    stored.stop_grace.take_if(|grace| inherited.stop && grace.millis() == STOP_GRACE_MS);
    stored.restart.iter_mut().filter(|_| has_former_limit).for_each(|restart| restart.cluster = Some(0));
    Spec::Server(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_former_defaults_equal_unset_keys() {
        let spec = |text: &str| Spec::Server(ServerFile::from_toml(&text.replace(", ", "\n")).unwrap());
        for (live, file, is_same) in [
            ("unit = 'a.service', start_timeout = '60s', stop_grace = '30s'", "unit = 'a.service'", true),
            ("command = ['a'], restart.cluster = 6", "command = ['a']", true),
            ("command = ['a'], restart.cluster = 6", "command = ['a'], restart.cluster = 0", false),
            ("command = ['a'], restart.cluster = 5", "command = ['a']", false),
            ("unit = 'a.service', start_timeout = '61s'", "unit = 'a.service'", false),
            ("unit = 'a.service'", "unit = 'a.service', stop_grace = '30s'", false),
        ] {
            let stored = without_stored_defaults(&spec(live), &spec(file));
            assert_eq!(stored.canonical().unwrap() == spec(file).canonical().unwrap(), is_same, "{live}");
        }
    }

    #[test]
    fn waits_cover_hooks_and_linked_servers() {
        let servers = [
            ("db", "hooks.pre_stop = { command = ['/bin/true'], timeout = '1s' }"),
            ("app", "with = 'db'"),
            ("web", "after = ['app']"),
            ("other", ""),
        ];
        let specs = Specs {
            servers: BTreeMap::from(servers.map(|(name, extra)| {
                let text = format!("command = ['true']\nstart_timeout = '10s'\nstop_grace = '1s'\n{extra}");
                (name.to_owned(), (ServerFile::from_toml(&text).unwrap().to_spec().unwrap(), None))
            })),
            instance_counts: BTreeMap::new(),
            units: BTreeSet::new(),
        };
        assert_eq!(["db", "web", "other"].map(|name| specs.restart_time(name).as_secs()), [34, 34, 11]);
        assert_eq!(specs.total(["app"], stop_time).as_secs(), 4);
        let policy = SetPolicy::from_toml("reload = { server = 'other', restart = true, timeout = '5s' }").unwrap();
        assert_eq!(specs.rollout_step_time(&policy).as_secs(), 32);
    }
}
