//! Checks that this node could run each fence hook, because any node may lead when a machine is lost.
//!
//! A hook's program must be executable. If the hook has a check, that must pass for each machine that may have the server.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_machine::doctor::program;
use leaseward_machine::hook::fence::{FenceTarget, fence_check, run_fence_check};
use leaseward_os::spawn_blocking;
use leaseward_raft::{Replica, VotingEligibility};
use leaseward_state::notify::Problem;
use leaseward_state::server::{Hook, HookStep};
use leaseward_state::text::counted;
use leaseward_state::{Failure, MachineName, ServerName, State};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::kinds;
use crate::limits::LOCAL_CHECK_INTERVAL;
use crate::server::host::own_host;

/// How long a check's success counts. Each check may log in to a power switch.
const PASSED_FOR: Duration = Duration::from_secs(300);

/// How long a check's failure counts.
const FAILED_FOR: Duration = Duration::from_secs(15);

/// The shortest time between two passes.
const PAUSE: Duration = Duration::from_millis(500);

/// One hook. Many servers may share it, and it is checked once for all.
struct HookUsers {
    hook: Hook,
    servers: Vec<ServerName>,
    /// The machines that this node may have to fence, with their addresses.
    machines: BTreeMap<MachineName, String>,
}

/// By a hook's command, its user and a machine: until when the result of its check counts, and that result.
type Results = BTreeMap<(Vec<String>, Option<String>, MachineName), (Instant, Result<(), Failure>)>;

/// Keeps `problems` current until the node stops. The checks' output goes to `dir`. Cancel safe.
pub(super) async fn run(replica: &Replica, dir: &Path, problems: &watch::Sender<Vec<Problem>>) {
    let (mut objects, mut results) = (replica.objects(), Results::new());
    loop {
        let (status, mut found) = (replica.status(), Vec::new());
        let may_lead =
            status.membership.nodes.get(&status.node).is_some_and(|own| own.standing != VotingEligibility::Learner);
        let hooks = if may_lead { uses(&objects.state(), own_host(replica)) } else { Vec::new() };

        for uses in hooks {
            let Err(why) = check(&uses, dir, &mut results).await else { continue };
            let (node, first) = (&status.name, &uses.servers[0]);
            let others = match uses.servers.len() - 1 {
                0 => String::new(),
                count => format!(" and {}", counted(count, "other")),
            };
            let text = format!("node {node} cannot use the fence hook of server {first}{others}: {why}");
            found.push(kinds::FENCE_HOOK_FAILING.of("server", first, text).on(node).then("leaseward machine check"));
        }
        problems.send_if_modified(|old| std::mem::replace(old, found) != *old);
        results.retain(|_, (until, _)| *until > Instant::now());

        sleep(PAUSE).await;
        timeout(LOCAL_CHECK_INTERVAL, objects.changed()).await.ok();
    }
}

/// Returns the hooks that this node may have to run. It runs none against its own host.
fn uses(state: &State, is_own_host: impl Fn(&str, &str) -> bool) -> Vec<HookUsers> {
    let mut hooks = BTreeMap::new();
    for (name, server) in state.servers() {
        let Some(hook) = server.spec.hooks.get(&HookStep::Fence) else { continue };
        let new = || HookUsers { hook: hook.clone(), servers: Vec::new(), machines: BTreeMap::new() };
        let uses = hooks.entry((&hook.command, &hook.user)).or_insert_with(new);
        uses.servers.push(name.clone());

        let machines = state.machines().map(|(machine, record)| (machine, &record.profile.address));
        let machines =
            machines.filter(|(it, address)| state.selects(&server.spec, it) && !is_own_host(it.as_str(), address));
        uses.machines.extend(machines.map(|(machine, address)| (machine.clone(), address.clone())));
    }
    hooks.into_values().filter(|uses| !uses.machines.is_empty()).collect()
}

/// Returns the first fault of a hook.
async fn check(uses: &HookUsers, dir: &Path, results: &mut Results) -> Result<(), String> {
    let hook = uses.hook.clone();
    let inspect = spawn_blocking(move || (program::check("hook", &hook.command), fence_check(&hook)));
    let (finding, check) = inspect.await.map_err(|error| error.to_string())?;
    if !finding.advice.is_empty() {
        return Err(format!("{}; {}", finding.fact, finding.advice));
    }

    let Some(check) = check else { return Ok(()) };
    for (machine, address) in &uses.machines {
        let key = (check.command.clone(), check.user.clone(), machine.clone());
        if !results.contains_key(&key) {
            let target = FenceTarget { server: &uses.servers[0], machine: machine.as_str(), address };
            let result = run_fence_check(target, &check, dir).await;
            let until = Instant::now() + if result.is_ok() { PASSED_FOR } else { FAILED_FOR };
            results.insert(key.clone(), (until, result));
        }
        results[&key].1.as_ref().map_err(|why| format!("its check fails for {machine}: {why}"))?;
    }
    Ok(())
}
