//! Runs and checks fence hooks, on a node that may lead.
//!
//! Invariant: a check never runs the hook itself, because a hook that knows nothing of checks would switch a machine off.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;

use leaseward_os::spawn_blocking;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Hook, HookStep};
use leaseward_state::{Failure, FencingToken};
use tokio::sync::watch;
use tracing::warn;

use super::{StandaloneHook, kill_leftovers};
use crate::os::clock::BootInstant;

/// What a fence hook is asked to cut off.
#[derive(Debug, Clone, Copy)]
pub struct FenceTarget<'a> {
    /// The server.
    pub server: &'a ServerName,
    /// The name of the machine.
    pub machine: &'a str,
    /// The address of the machine.
    pub address: &'a str,
}

impl FenceTarget<'_> {
    fn environment(self, step: &str, token: FencingToken) -> BTreeMap<String, String> {
        let Self { server, machine, address } = self;
        let environment = [
            ("LEASEWARD_SERVER", server.to_string()),
            ("LEASEWARD_MACHINE", machine.to_owned()),
            ("LEASEWARD_MACHINE_ADDRESS", address.to_owned()),
            ("LEASEWARD_TOKEN", token.to_string()),
            ("LEASEWARD_STEP", step.to_owned()),
            ("LEASEWARD_OPERATION_ID", format!("{server}:{token}:{step}")),
        ];
        environment.map(|(key, value)| (key.to_owned(), value)).into()
    }
}

/// Runs a server's fence hook, which must ensure that a lost machine can no longer run the instance with this token.
/// The record and the output are kept in `dir`, as `<server>.hook` and `<server>.fence`.
///
/// Once `cancelled` completes, it kills the hook's process tree, and returns when that is dead. If the call itself is
/// cancelled, the hook keeps running, and is killed before the next one starts.
///
/// # Errors
/// Why the hook failed or timed out. Nothing is proven then.
pub async fn run_fence_until(
    target: FenceTarget<'_>,
    token: FencingToken,
    hook: &Hook,
    dir: &Path,
    cancelled: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let (server, step) = (target.server, HookStep::Fence);
    let (log, record) = (dir.join(format!("{server}.fence")), dir.join(format!("{server}.hook")));
    let (cancel, until) = watch::channel(BootInstant(u64::MAX));
    let environment = target.environment(step.name(), token);
    let mut run = pin!(StandaloneHook { step, hook, environment, log, record }.run_until(Some(until)));
    tokio::select! {
        biased;
        () = cancelled => drop(cancel.send(BootInstant(0))),
        outcome = &mut run => return outcome,
    }
    run.await
}

/// Returns the check of a fence hook: the file beside its program whose name adds `.check`, with the hook's arguments,
/// user and timeout. Blocks on the file system.
#[must_use]
pub fn fence_check(hook: &Hook) -> Option<Hook> {
    let mut command = hook.command.clone();
    command.first_mut()?.push_str(".check");
    // A dangling link counts, so that its failure is reported.
    Path::new(&command[0]).symlink_metadata().ok()?;
    let (user, success_codes) = (hook.user.clone(), Some(Hook::DEFAULT_SUCCESS_CODES.to_vec()));
    Some(Hook { user, success_codes, ..Hook::new(command, hook.timeout_ms) })
}

/// Runs a [`fence_check`]. Its output is kept in `dir`, as `<server>.check`.
///
/// # Errors
/// Why the hook could not cut the machine off from this node.
pub async fn run_fence_check(target: FenceTarget<'_>, check: &Hook, dir: &Path) -> Result<(), Failure> {
    let server = target.server;
    let (log, record) = (dir.join(format!("{server}.check")), dir.join(format!("{server}.checking")));
    let environment = target.environment("fence_check", FencingToken(0));
    StandaloneHook { step: HookStep::Fence, hook: check, environment, log, record }.run().await
}

/// Kills the fence hooks that an earlier process of this node left running.
pub async fn kill_fence_leftovers(dir: &Path) {
    let dir = dir.to_owned();
    let records = spawn_blocking(move || Vec::from_iter(std::fs::read_dir(dir).into_iter().flatten().flatten())).await;
    for record in records.unwrap_or_default().iter().map(std::fs::DirEntry::path) {
        if record.extension().is_some_and(|extension| extension == "hook")
            && let Err(why) = kill_leftovers(record).await
        {
            warn!(why, "cannot kill a fence hook of an earlier run");
        }
    }
}
