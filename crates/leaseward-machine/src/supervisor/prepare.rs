//! Prepares this machine as a failover target: checks that the server could start, and runs its `prepare` hook.
//!
//! Invariants:
//! - Preparation touches no mount, address or process of the current owner.
//! - A start first kills the preparation with its whole process tree.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use leaseward_os::TaskSet;
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::{HookStep, ServerKind, ServerSpec};
use leaseward_state::text::program_name;
use leaseward_state::token::FencingToken;

use super::{Supervisor, SupervisorConfig};
use crate::files::{
    Files, {self},
};
use crate::hook::{StandaloneHook, kill_leftovers};
use crate::shim::{DEFAULT_PATH, ocf};

impl Supervisor {
    /// Prepares for the failover of a server that runs elsewhere under `token`. Checks its program and the interfaces
    /// of its addresses, and runs its `prepare` hook. If the call is cancelled, the hook keeps running until
    /// [`Self::end_preparation`] kills it.
    ///
    /// # Errors
    /// What this machine lacks, or why the hook failed.
    pub async fn prepare(&self, server: &ServerName, spec: &ServerSpec, token: FencingToken) -> Result<(), Failure> {
        let config: &Arc<SupervisorConfig> = &self.config;
        if let Some(program) = program(spec)
            && !is_executable(&program, spec)
        {
            return Err(format!("program {} is missing or not executable", program_name(&[program])).into());
        }
        for address in &spec.addresses {
            self.addresses.interface_of(address).await.map_err(|error| error.to_string())?;
        }

        let Some(hook) = spec.hooks.get(&HookStep::Prepare) else { return Ok(()) };
        let join = |items: Vec<&str>| items.join(" ");
        let step_variables = [
            ("LEASEWARD_SERVER", server.to_string()),
            ("LEASEWARD_MACHINE", config.machine.to_string()),
            ("LEASEWARD_TOKEN", token.to_string()),
            ("LEASEWARD_STEP", HookStep::Prepare.name().to_owned()),
            ("LEASEWARD_OPERATION_ID", format!("{server}:{token}:prepare")),
            ("LEASEWARD_ADDRESSES", join(spec.addresses.iter().map(|each| each.ip.as_str()).collect())),
            ("LEASEWARD_MOUNTS", join(spec.mounts.iter().map(|each| each.at.as_str()).collect())),
        ];
        let mut environment: BTreeMap<String, String> = spec.environment.clone();
        environment.extend(step_variables.map(|(key, value)| (key.to_owned(), value)));

        let log = files::log_path(&config.log_dir, server);
        let record = Files::new(&config.run_dir, server.as_str()).preparation();
        StandaloneHook { step: HookStep::Prepare, hook, environment, log, record }.run().await
    }

    /// Probes the addresses of a server that may fail over to this machine, until it is cancelled. Once their owner has
    /// stopped responding, they can be claimed without another probe.
    pub async fn monitor_for_failover(&self, spec: &ServerSpec) {
        let mut probes = TaskSet::new();
        for address in spec.addresses.clone() {
            let addresses = self.addresses.clone();
            probes.spawn(async move { addresses.monitor_for_failover(&address).await });
        }
        while probes.join_next().await.is_some() {}
    }

    /// Kills a preparation that may be in progress, with every process that it started.
    ///
    /// # Errors
    /// Why some of those processes may still be alive.
    pub async fn end_preparation(&self, server: &ServerName) -> Result<(), String> {
        kill_leftovers(Files::new(&self.config.run_dir, server.as_str()).preparation()).await
    }
}

/// Returns the program that starts a server, if it has one.
pub(crate) fn program(spec: &ServerSpec) -> Option<String> {
    match &spec.kind {
        ServerKind::Ocf(resource) => Some(ocf::program(spec, resource)),
        ServerKind::ResourcesOnly => None,
        _ => Some(spec.command.first().cloned().unwrap_or_default()),
    }
}

fn is_executable(program: &str, spec: &ServerSpec) -> bool {
    use rustix::fs::{Access, access};
    let runs = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    let directory = Path::new(spec.directory.as_deref().unwrap_or("/"));
    if program.contains('/') {
        let path = directory.join(program);
        // A program on one of the server's own mounts cannot be checked before the start, so it is assumed to exist.
        return spec.mounts.iter().any(|mount| path.starts_with(&mount.at)) || runs(&path);
    }
    let path = spec.environment.get("PATH").map_or(DEFAULT_PATH, String::as_str);
    path.split(':').any(|dir| runs(&directory.join(dir).join(program)))
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::Mount;

    use super::*;

    #[test]
    fn program_on_the_servers_mount_may_be_missing_before_mounting() {
        let mut spec = ServerSpec::new(["/nonexistent/pay/bin/pay"]);
        assert!(!is_executable(&spec.command[0], &spec));
        let (device, at) = ("/dev/sdb1".to_owned(), "/nonexistent/pay".to_owned());
        spec.mounts = vec![Mount { device, at, fs_type: String::new(), options: Vec::new() }];
        assert!(is_executable(&spec.command[0], &spec));
        assert!(!is_executable("/nonexistent/payroll", &spec));
    }
}
