//! Checks what only a node itself can know, and keeps the result for its peers' surveys.
//!
//! Any voter may have to notify the receivers after the next election, so each checks their files and commands.
//! `fence_check.rs` does the same for fence hooks.

use std::path::PathBuf;
use std::sync::Arc;

use leaseward_machine::doctor::program;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::{Hosting, Replica};
use leaseward_state::notify::{Problem, ReceiverName, ReceiverSpec};
use leaseward_state::{Revision, State};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::advice::expiring;
use super::{fence_check, kinds};
use crate::authorities::WARN_MS;
use crate::limits::{LOCAL_CHECK_INTERVAL, LOCAL_CHECK_PAUSE};
use crate::webhook::{
    on_own_thread, {self},
};

/// Runs until the node stops. The checks of fence hooks write to `fence_dir`. Cancel safe.
pub(crate) async fn run(replica: Replica, hosting: Hosting, fence_dir: PathBuf) {
    // A check of a fence hook can take a minute, which must not delay the others.
    let (publish, hook_problems) = watch::channel(Vec::new());
    tokio::join!(fence_check::run(&replica, &fence_dir, &publish), collect(&replica, hosting, hook_problems));
}

async fn collect(replica: &Replica, hosting: Hosting, mut hook_problems: watch::Receiver<Vec<Problem>>) {
    let mut objects = replica.objects();
    loop {
        let (state, node) = (objects.state(), replica.status().name);
        let checked = versions(&state);
        let specs =
            state.receivers().filter_map(|(name, _)| Some((name.clone(), Arc::clone(state.receiver_spec(name)?))));
        let specs: Vec<_> = specs.collect();
        drop(state);

        let mut problems: Vec<_> = replica.earlier_callers().iter().map(|caller| outdated(caller, hosting)).collect();
        problems.extend(hook_problems.borrow_and_update().iter().cloned());
        for (name, spec) in specs {
            let (receiver, node_name) = (name.clone(), node.clone());
            let mut check = std::pin::pin!(on_own_thread(move || check_receiver(&receiver, &spec, &node_name)));
            let outcome = match timeout(LOCAL_CHECK_INTERVAL, &mut check).await {
                Ok(outcome) => outcome,
                // Another attempt would only block another thread.
                Err(_) => {
                    let stalled = unusable(&name, &node, "reading its files takes too long");
                    replica.set_problems([&problems[..], &[stalled]].concat());
                    check.await
                }
            };
            problems.extend(outcome.unwrap_or_else(|reason| Some(unusable(&name, &node, &reason))));
        }
        replica.set_problems(problems);

        // An operator who has changed or tested a receiver wants a current result.
        let is_outdated = async {
            while objects.changed().await && versions(&objects.state()) == checked {
                sleep(LOCAL_CHECK_PAUSE).await;
            }
        };
        let is_due = async {
            tokio::select! {
                _ = timeout(LOCAL_CHECK_INTERVAL, is_outdated) => {}
                _ = hook_problems.changed() => {}
            }
        };
        tokio::join!(sleep(LOCAL_CHECK_PAUSE), is_due);
    }
}

/// Returns the entries that last changed and tested each receiver.
fn versions(state: &State) -> Vec<(Revision, Option<Revision>)> {
    let tested = state.receivers().map(|(_, receiver)| {
        (receiver.modified, receiver.test_requested.or(receiver.test.as_ref().map(|test| test.requested)))
    });
    tested.collect()
}

fn outdated(caller: &str, hosting: Hosting) -> Problem {
    let fix = hosting.pick("run `leaseward join` there, with a --replace token", hosting.rejoin());
    let text = format!("{caller} still runs with the data of an earlier generation: {fix}");
    kinds::EARLIER_GENERATION.of_cluster("voters", text, "leaseward explain LW0602").on(caller)
}

fn unusable(name: &ReceiverName, node: &str, reason: &str) -> Problem {
    let text = format!("node {node} is unable to notify receiver {name}: {reason}");
    kinds::RECEIVER_UNUSABLE.of("receiver", name, text).on(node).then(format!("leaseward notify test {name}"))
}

/// Blocks on files.
fn check_receiver(name: &ReceiverName, spec: &ReceiverSpec, node: &str) -> Option<Problem> {
    if !spec.command.is_empty() {
        let finding = program::check("command", &spec.command);
        return (!finding.advice.is_empty())
            .then(|| unusable(name, node, &format!("{}; {}", finding.fact, finding.advice)));
    }

    let first = match webhook::read_files(spec) {
        Ok(filled) => webhook::first_expiry(filled.ca.as_deref()?)?,
        Err(reason) => return Some(unusable(name, node, &reason)),
    };
    let now_ms = wall_millis();
    (first.expires.0 < now_ms + WARN_MS).then(|| {
        let description = format!("the certificate {:?} that receiver {name} trusts", first.subject);
        let problem =
            expiring(("receiver", name.as_str()), &description, first.expires, now_ms, "; renew it, and update `ca`");
        problem.then(format!("leaseward notify get {name}"))
    })
}
