//! Warns about a spec whose work outlives its processes, if nothing in the spec can prove that work ended.

use leaseward_state::server::{FenceLevel, HookStep, ServerSpec, Survivor, escape_warning};

/// Returns a warning if a server's processes are likely to escape its fence, or if its failover may wait for an operator.
#[must_use]
pub fn fence_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    let has_means = spec.hooks.contains_key(&HookStep::Fence) || spec.requires_fence >= FenceLevel::F4;
    let moves = spec.migrates && spec.candidates.len() != 1;
    match spec.survivor()? {
        Survivor::Delegated { key, program } => {
            let fix = match program {
                "systemctl" | "service" | "invoke-rc.d" => "set `unit` to the service's name instead",
                _ => "run the program itself, with `type = \"forking\"` if it is a daemon",
            };
            Some(escape_warning(&format!("`{key}`"), server, program, fix))
        }
        // Only the cluster knows whether the machines have watchdogs, and `status` reports that. Here the spec itself is
        // misleading.
        survivor => (spec.grace_ms.is_some() && moves && !has_means).then(|| {
            format!(
                "`grace` does not let server {server} fail over, because {survivor} outlives its processes; add \
                 `hooks.fence`, or set `machine.watchdog` on its machines"
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::Hook;

    use super::*;

    #[test]
    fn start_hooks_are_checked() {
        let mut spec = ServerSpec::new(["app"]);
        spec.hooks.insert(HookStep::PreStart, Hook::new(vec!["/bin/systemctl".into()], 1));
        assert!(fence_warning("web", &spec).unwrap().starts_with("`hooks.pre_start`"));
    }

    #[test]
    fn grace_alone_gets_a_warning_for_a_disk() {
        let mut spec = ServerSpec { grace_ms: Some(30_000), ..ServerSpec::new(["app"]) };
        assert_eq!(fence_warning("db", &spec), None);
        spec.hooks.insert(HookStep::Mount, Hook::new(vec!["/attach".into()], 1));
        assert!(fence_warning("db", &spec).unwrap().starts_with("`grace` does not let"));
        assert_eq!(fence_warning("db", &ServerSpec { requires_fence: FenceLevel::F4, ..spec }), None);
    }
}
