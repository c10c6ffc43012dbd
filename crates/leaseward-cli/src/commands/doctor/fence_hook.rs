//! Checks that this node could run a server's fence hook, without switching anything off.

use std::time::Duration;

use leaseward_machine::doctor::checkup::{Finding, State, bad, ok};
use leaseward_machine::doctor::program;
use leaseward_machine::hook::fence::{FenceTarget, fence_check, run_fence_check};
use leaseward_state::ServerName;
use leaseward_state::server::Hook;
use leaseward_state::text::HIDDEN;

use super::run_with_timeout;

/// Checks the hook's program within `limit`, and runs the hook's own check for each machine, given with its address.
pub(super) async fn check(server: &str, hook: Hook, machines: Vec<(&str, &str)>, limit: Duration) -> Vec<Finding> {
    let argv = hook.command.clone();
    let mut findings = run_with_timeout(limit, move || vec![program::check("hook", &argv).about("fence")]).await;
    if findings.iter().any(|finding| finding.state == State::Failed) {
        return findings;
    }
    let (Some(check), Ok(server)) = (fence_check(&hook), ServerName::new(server)) else { return findings };
    if hook.command.iter().any(|argument| argument == HIDDEN) {
        let fact = "fence: not tested, because the cluster hides its arguments from this caller";
        findings.push(bad(
            "hook",
            State::Warning,
            fact,
            "use a token with the role operator, or pass the spec with -f",
        ));
        return findings;
    }

    for (machine, address) in machines {
        let outcome = match tempfile::tempdir() {
            Ok(dir) => run_fence_check(FenceTarget { server: &server, machine, address }, &check, dir.path()).await,
            Err(error) => Err(format!("cannot create a directory for its output: {error}").into()),
        };
        findings.push(match outcome {
            Ok(()) => ok("hook", format!("fence: can cut off {machine}")),
            Err(why) => {
                let advice = "correct the hook or its settings on this node, or the failover waits for an operator";
                bad("hook", State::Failed, format!("fence: cannot cut off {machine}: {why}"), advice)
            }
        });
    }
    findings
}
