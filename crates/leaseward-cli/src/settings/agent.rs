//! Builds the machine agent's configuration from the settings.

use std::path::PathBuf;

use leaseward::agent::AgentConfig;
use leaseward::agent::readiness::Readiness;
use leaseward::{MachineName, SetName};
use leaseward_state::Code;
use leaseward_sync::format::secret::{Key, Keys};
use leaseward_sync::member::template::Filler;

use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;

pub(crate) fn agent_config(settings: &Settings) -> Result<AgentConfig, Diagnostic> {
    let name = MachineName::new(settings.node.name.clone())
        .map_err(|error| Diagnostic::new(Code::Invalid, format!("node.name: {error}")))?;
    let shim = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("leaseward"));
    let mut config = AgentConfig::new(name, settings.node.data.join("agent"), shim);
    config.filler = Some(Filler::this_program());
    if let Some(dir) = &settings.machine.run_dir {
        config.run_dir.clone_from(dir);
    }
    if let Some(dir) = &settings.machine.config_dir {
        config.config_dir.clone_from(dir);
    }
    for (set, path) in &settings.machine.targets {
        let set = SetName::new(set.clone()).map_err(|error| Diagnostic::new(Code::Invalid, error.to_string()))?;
        config.targets.insert(set, path.clone());
    }
    let keys = settings.machine.keys.iter().map(|path| Key::read(path)).collect::<Result<Vec<_>, _>>();
    config.keys = Keys::new(keys.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?);
    let asked = settings.machine.readiness.is_some();
    config.readiness = Readiness::new(settings.machine.session_ports.clone(), asked, &config.data);
    config.real_time = settings.machine.real_time;
    config.ttl = settings.timing.lease_ttl.0;
    config.labels.clone_from(&settings.machine.labels);
    config.interfaces.clone_from(&settings.machine.interfaces);
    config.network_fence = settings.machine.network_fence;
    let timeout = settings.machine.watchdog_timeout.0;
    config.watchdog = settings.machine.watchdog.clone().map(|device| (device, timeout));
    config.capacity = settings.machine.capacity;
    config.start_slots = settings.machine.start_slots.unwrap_or(config.start_slots);
    config.address = settings.node.advertise.clone().unwrap_or_else(|| settings.node.listen.ip().to_string());
    Ok(config)
}
