//! Warns about a spec whose programs hand their work to a service manager or a container daemon, outside the fence.

use leaseward_state::internal::{delegate, escape_warning};
use leaseward_state::server::{Hook, HookStep, ServerKind, ServerSpec};

/// OCF agents that control a container or virtual machine through a daemon.
const AGENTS: [&str; 4] = ["docker", "docker-compose", "podman", "VirtualDomain"];

/// Returns a warning if a server's processes are likely to escape its fence.
#[must_use]
pub fn delegation_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    let hook = |step| spec.hooks.get(&step).map_or(&[][..], Hook::argv);
    let (key, program) = match spec.options().kind {
        ServerKind::Ocf(resource) => {
            ("ocf", AGENTS.into_iter().find(|it| Some(*it) == resource.agent.rsplit(':').next())?)
        }
        _ => [
            ("command", &spec.command[..]),
            ("stop", &spec.stop_command),
            ("hooks.pre_start", hook(HookStep::PreStart)),
            ("hooks.post_start", hook(HookStep::PostStart)),
        ]
        .into_iter()
        .find_map(|(key, argv)| Some((key, delegate(argv)?)))?,
    };
    let fix = match program {
        "systemctl" | "service" | "invoke-rc.d" => "set `unit` to the service's name instead",
        _ => "run the program itself, with `type = \"forking\"` if it is a daemon",
    };
    Some(escape_warning(&format!("`{key}`"), server, program, fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_hooks_are_checked() {
        let mut spec = ServerSpec::new(["app"]);
        spec.hooks.insert(HookStep::PreStart, Hook { command: vec!["/bin/systemctl".into()], timeout_ms: 1 });
        assert!(delegation_warning("web", &spec).unwrap().starts_with("`hooks.pre_start`"));
    }
}
