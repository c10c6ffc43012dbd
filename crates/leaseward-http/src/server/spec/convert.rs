//! Validates server specs and converts between the written and the stored form.
//!
//! Invariants: a spec is shown with its defaults written out, except for optional additions such as `unit`.
//! An error names the key and the fix.

use leaseward_state::limits::{START_TIMEOUT_MS, STOP_GRACE_MS};
use leaseward_state::server::{
    CheckContext, Failback, FenceLevel, HealthCheck, HookStep, InheritedTimeouts, ManagerKind, Probe, RestartPolicy,
    ServerKind, ServerSpec,
};
use leaseward_state::unit::check_unit;
use leaseward_state::{MachineName, ServerName, standby};

use super::standby::StandbyCheckFile;
use super::{
    CheckFile, CheckKind, ContextFile, LimitsFile, ManagerFile, MountFile, RestartFile, RouteFile, ServerFile, VipFile,
    resources,
};
use crate::model::toml_file::read_spec;
use crate::model::{Duration, Fence, Problem};
use crate::problem::invalid;

pub(crate) const START_TIMEOUT: Duration = Duration::from_millis(START_TIMEOUT_MS);
pub(crate) const STOP_GRACE: Duration = Duration::from_millis(STOP_GRACE_MS);
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(2_000);
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(1_000);
pub(crate) const CHECK_MISSES: u32 = 3;

/// Returns the timeouts that a spec leaves to its unit.
#[must_use]
pub fn inherited_timeouts(file: &ServerFile) -> InheritedTimeouts {
    let is_unit = file.unit.is_some();
    InheritedTimeouts { start: is_unit && file.start_timeout.is_none(), stop: is_unit && file.stop_grace.is_none() }
}

impl ServerFile {
    /// Reads the TOML form, and checks it as a request would be checked.
    ///
    /// # Errors
    /// A [`Problem`]: LW0103 with a suggestion for an unknown key, LW0101 for a wrong value, LW0107 for a key that
    /// this version does not support yet. The detail names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::to_stored)
    }

    /// Writes the TOML form.
    ///
    /// # Errors
    /// A [`Problem`] for a value that TOML cannot represent.
    pub fn to_toml(&self) -> Result<String, Box<Problem>> {
        toml::to_string_pretty(self).map_err(|error| invalid(error.to_string()))
    }

    /// Returns the spec to store.
    ///
    /// # Errors
    /// As [`Self::to_spec`], for a spec that no agent could run, and for one with a `todo`.
    pub fn to_stored(&self) -> Result<ServerSpec, Box<Problem>> {
        if let Some(todo) = self.todo.first() {
            return Err(invalid(format!(
                "`todo` marks this spec as unsafe: do each item, then delete the key. {todo}"
            )));
        }
        let spec = self.to_spec()?;
        spec.check_runnable().map_err(invalid)?;
        Ok(spec)
    }

    /// Returns the spec, with every default filled in. Convert a new key here and in `from_spec`.
    ///
    /// It also converts a stored spec that no agent could run, so that it can be compared with its correction.
    ///
    /// # Errors
    /// A [`Problem`] that names the key: LW0101, or LW0107 for what is not supported yet.
    pub fn to_spec(&self) -> Result<ServerSpec, Box<Problem>> {
        let kind = self.server_kind();
        let candidates = self
            .candidates
            .iter()
            .map(|name| MachineName::new(name.as_str()).map_err(|error| invalid(format!("`candidates`: {error}"))));
        let apart_from = self
            .anti_affinity
            .iter()
            .map(|name| ServerName::new(name.as_str()).map_err(|error| invalid(format!("`anti_affinity`: {error}"))));

        let requires_fence = FenceLevel::from(self.requires_fence.unwrap_or(Fence::F1));

        for set in &self.config {
            leaseward_state::SetName::new(set.as_str()).map_err(|error| invalid(format!("`config`: {error}")))?;
        }

        let to_check = |file: &Option<StandbyCheckFile>, kind| file.as_ref().map(|it| it.to_check(kind)).transpose();
        let mut spec = ServerSpec {
            command: self.command.clone(),
            stop_command: self.stop.clone(),
            environment: self.env.clone(),
            directory: self.cwd.clone(),
            user: self.user.clone(),
            candidates: candidates.collect::<Result<_, _>>()?,
            labels: self.labels.clone(),
            apart_from: apart_from.collect::<Result<_, _>>()?,
            weight: self.weight.unwrap_or(1),
            migrates: self.auto_migrate.unwrap_or(true),
            failback: self.failback.as_deref().map(failback).transpose()?.unwrap_or_default(),
            requires_fence,
            grace_ms: self.grace.map(Duration::millis),
            check: self.check.as_ref().map(CheckFile::to_check).transpose()?,
            start_timeout_ms: self.start_timeout.unwrap_or(START_TIMEOUT).millis(),
            stop_grace_ms: self.stop_grace.unwrap_or(STOP_GRACE).millis(),
            restart: self
                .restart
                .clone()
                .unwrap_or_default()
                .to_policy(kind == ServerKind::ResourcesOnly && self.unit.is_none())?,
            priority: self.priority,
            addresses: self.vips.iter().map(VipFile::to_address).collect::<Result<_, _>>()?,
            routes: self.routes.iter().map(RouteFile::to_route).collect::<Result<_, _>>()?,
            mounts: self.mounts.iter().map(MountFile::to_mount).collect::<Result<_, _>>()?,
            hooks: resources::to_hooks(
                &self.hooks,
                self.start_timeout.unwrap_or(START_TIMEOUT),
                self.stop_grace.unwrap_or(STOP_GRACE),
            )?,
            limits: self.limits.map(LimitsFile::to_limits).unwrap_or_default(),
            state_file: self.state_file.clone(),
            manager: match self.manager.unwrap_or_default() {
                ManagerFile::Agent => ManagerKind::Agent,
                ManagerFile::Ssh => ManagerKind::Ssh,
            },
            needs_sets: self.config.clone(),
            kind,
            stop_signal: self.stop_signal.clone(),
            env_file: self.env_file.clone(),
            reload: self.reload_method(),
            // The names were validated when the spec was read.
            after: self.after.iter().flat_map(ServerName::new).collect(),
            with: self.with.as_ref().and_then(|name| ServerName::new(name).ok()),
            with_service: self.with_service().map_err(invalid)?,
            per_machine: self.per_machine,
            preemptible: self.preemptible,
            standby_check: to_check(&self.standby_check, standby::CheckKind::Standby)?,
            preference_check: to_check(&self.preference_check, standby::CheckKind::Preference)?,
            unit: self.unit.clone(),
            inherited_timeouts: inherited_timeouts(self),
            ..ServerSpec::new([""; 0])
        };
        for vip in &self.vips {
            let (ip, prefix) = vip.parse_ip()?;
            spec.unprobed.extend((vip.probe == Some(false)).then_some(ip));
            spec.prefixes.extend(prefix.map(|prefix| (ip, prefix)));
        }
        for vip in &self.vips {
            let (ip, prefix) = vip.parse_ip()?;
            if (prefix, vip.probe == Some(false)) != (spec.prefixes.get(&ip).copied(), spec.unprobed.contains(&ip)) {
                return Err(invalid(format!("`vips`: give {ip} the same prefix and `probe` on each interface")));
            }
        }
        spec.check_routes().map_err(invalid)?;

        check_grace(&spec)?;
        self.unit.iter().try_for_each(|unit| check_unit(unit, &spec)).map_err(invalid)?;
        spec.check_storable().map_err(invalid)?;
        Ok(spec)
    }

    /// Returns the written form of a spec.
    #[must_use]
    pub fn from_spec(name: &str, spec: &ServerSpec) -> Self {
        let vip = |address| {
            let mut vip = VipFile::from_address(address);
            if let Ok((ip, _)) = vip.parse_ip() {
                vip.probe = spec.unprobed.contains(&ip).then_some(false);
                if let Some(prefix) = spec.prefixes.get(&ip) {
                    vip.ip = format!("{ip}/{prefix}");
                }
            }
            vip
        };
        let with_service = spec.with_service.as_ref().map(|service| format!("service/{service}"));

        Self {
            name: Some(name.to_owned()),
            command: spec.command.clone(),
            stop: spec.stop_command.clone(),
            env: spec.environment.clone(),
            cwd: spec.directory.clone(),
            user: spec.user.clone(),
            candidates: spec.candidates.iter().map(ToString::to_string).collect(),
            labels: spec.labels.clone(),
            anti_affinity: spec.apart_from.iter().map(ToString::to_string).collect(),
            weight: Some(spec.weight),
            auto_migrate: Some(spec.migrates),
            failback: Some(match spec.failback {
                Failback::Manual => "manual".to_owned(),
                Failback::AutoAfter(ms) => format!("auto-after {}", Duration::from_millis(ms)),
            }),
            requires_fence: Some(spec.requires_fence.into()),
            grace: spec.grace_ms.map(Duration::from_millis),
            check: spec.check.as_ref().map(CheckFile::from_check),
            start_timeout: (!spec.inherited_timeouts.start).then_some(Duration::from_millis(spec.start_timeout_ms)),
            stop_grace: (!spec.inherited_timeouts.stop).then_some(Duration::from_millis(spec.stop_grace_ms)),
            restart: Some(RestartFile::from_policy(&spec.restart)),
            priority: spec.priority,
            config: spec.needs_sets.clone(),
            vips: spec.addresses.iter().map(vip).collect(),
            routes: spec.routes.iter().map(RouteFile::from_route).collect(),
            mounts: spec.mounts.iter().map(MountFile::from_mount).collect(),
            hooks: resources::from_hooks(&spec.hooks),
            limits: LimitsFile::from_limits(spec.limits),
            state_file: spec.state_file.clone(),
            manager: (spec.manager == ManagerKind::Ssh).then_some(ManagerFile::Ssh),
            stop_signal: spec.stop_signal.clone(),
            env_file: spec.env_file.clone(),
            after: spec.after.iter().map(ToString::to_string).collect(),
            with: with_service.or_else(|| spec.with.as_ref().map(ToString::to_string)),
            per_machine: spec.per_machine,
            preemptible: spec.preemptible,
            standby_check: spec.standby_check.as_ref().map(StandbyCheckFile::from_check),
            preference_check: spec.preference_check.as_ref().map(StandbyCheckFile::from_check),
            unit: spec.unit.clone(),
            ..Self::from_process(spec.kind.clone(), spec.reload.clone())
        }
    }
}

/// Refuses a spec for which the fence levels have no safe grace period, unless it waits for a proof anyway.
fn check_grace(spec: &ServerSpec) -> Result<(), Box<Problem>> {
    if spec.grace_ms.is_some() || spec.hooks.contains_key(&HookStep::Fence) {
        return Ok(());
    }
    if !spec.mounts.is_empty() && spec.survivor().is_none() && spec.requires_fence < FenceLevel::F4 {
        return Err(invalid(
            "`mounts` requires `grace`, `hooks.fence` or `requires_fence = \"F4\"`: a kernel may write to a \
             file system after every process is dead, and Leaseward cannot otherwise tell when a lost machine \
             stops writing",
        ));
    }

    // The grace of F4 is that of the machine's watchdog.
    if matches!(spec.requires_fence, FenceLevel::F0 | FenceLevel::F5) {
        return Err(invalid(format!(
            "`requires_fence = \"{}\"` requires `grace`: set it to the longest time that an instance may outlive its lease",
            spec.requires_fence
        )));
    }
    Ok(())
}

fn failback(text: &str) -> Result<Failback, Box<Problem>> {
    let bad =
        || invalid(format!("`failback` must be \"manual\" or a delay such as \"auto-after 10m\", not \"{text}\""));
    match text.split_once(' ') {
        None if text == "manual" => Ok(Failback::Manual),
        Some(("auto-after", time)) => {
            time.trim().parse::<Duration>().map(|time| Failback::AutoAfter(time.millis())).map_err(|_| bad())
        }
        _ => Err(bad()),
    }
}

impl CheckFile {
    fn to_check(&self) -> Result<HealthCheck, Box<Problem>> {
        let typed_keys = [
            ("address", self.address.is_some(), CheckKind::Tcp),
            ("url", self.url.is_some(), CheckKind::Http),
            ("command", self.command.is_some(), CheckKind::Command),
        ];
        for (key, is_set, kind) in typed_keys {
            if is_set && kind != self.kind {
                return Err(invalid(format!("`check.{key}` does not apply to this type of check")));
            }
            if !is_set && kind == self.kind {
                return Err(invalid(format!("`check.{key}` is missing for this type of check")));
            }
        }

        let context = self.context.as_ref().map(|context| match context {
            ContextFile::Server => CheckContext::Server,
            ContextFile::Host => CheckContext::Host,
        });
        let probe = match (&self.address, &self.url, self.command.clone()) {
            (Some(address), ..) => Probe::Tcp(address.clone()),
            (_, Some(url), _) => Probe::Http(url.clone()),
            (.., Some(command)) => Probe::Command { command, context },
            _ => Probe::Process,
        };

        let interval = self.interval.unwrap_or(CHECK_INTERVAL);
        if interval.millis() == 0 {
            return Err(invalid("`check.interval` must be longer than 0s"));
        }
        Ok(HealthCheck {
            probe,
            interval_ms: interval.millis(),
            timeout_ms: self.timeout.unwrap_or(CHECK_TIMEOUT).millis(),
            misses: self.misses.unwrap_or(CHECK_MISSES).max(1),
        })
    }

    fn from_check(check: &HealthCheck) -> Self {
        let (kind, address, url, command) = match &check.probe {
            Probe::Process => (CheckKind::Process, None, None, None),
            Probe::Tcp(address) => (CheckKind::Tcp, Some(address.clone()), None, None),
            Probe::Http(url) => (CheckKind::Http, None, Some(url.clone()), None),
            Probe::Command { command, .. } => (CheckKind::Command, None, None, Some(command.clone())),
        };
        let context = match check.probe {
            Probe::Command { context: Some(CheckContext::Server), .. } => Some(ContextFile::Server),
            Probe::Command { context: Some(CheckContext::Host), .. } => Some(ContextFile::Host),
            _ => None,
        };
        Self {
            kind,
            address,
            url,
            interval: Some(Duration::from_millis(check.interval_ms)),
            timeout: Some(Duration::from_millis(check.timeout_ms)),
            misses: Some(check.misses),
            command,
            context,
        }
    }
}

impl RestartFile {
    fn to_policy(&self, runs_nothing: bool) -> Result<RestartPolicy, Box<Problem>> {
        let defaults = match runs_nothing {
            // There is nothing to restart, and the address must come back whenever the checked service does.
            true => RestartPolicy { in_place: 0, ..RestartPolicy::default() },
            false => RestartPolicy::default(),
        };
        let backoff_ms = match &self.backoff {
            Some(waits) if waits.is_empty() => return Err(invalid("`restart.backoff` needs at least one delay")),
            Some(waits) => waits.iter().map(|wait| wait.millis()).collect(),
            None => defaults.backoff_ms,
        };
        Ok(RestartPolicy {
            in_place: self.in_place.unwrap_or(defaults.in_place),
            per_ms: self.per.map_or(defaults.per_ms, Duration::millis),
            backoff_ms,
            cluster: self.cluster.unwrap_or(defaults.cluster),
            cluster_per_ms: self.cluster_per.map_or(defaults.cluster_per_ms, Duration::millis),
        })
    }

    fn from_policy(policy: &RestartPolicy) -> Self {
        Self {
            in_place: Some(policy.in_place),
            per: Some(Duration::from_millis(policy.per_ms)),
            cluster: Some(policy.cluster),
            cluster_per: Some(Duration::from_millis(policy.cluster_per_ms)),
            backoff: Some(policy.backoff_ms.iter().copied().map(Duration::from_millis).collect()),
        }
    }
}
