//! Turns notify scripts into a server's `post_start` and `post_stop` hooks.

use leaseward_state::internal::delegate;

use super::config::{Event, Notify};
use super::view::{View, report_differences};
use super::{command, gaps};
use crate::limits::TEXT_BYTES_MAX;
use crate::report::Directives;
use crate::spec::{Hook, Server};

/// Parts of a command that suggest that it promotes a database or mounts a disk.
const ROLE_WORDS: [&str; 11] =
    ["redis", "mysql", "maria", "postgres", "pgsql", "pg_", "mongo", "drbd", "mount", "promote", "slaveof"];

/// One script of a hook.
struct Call<'a> {
    notify: &'a Notify,
    /// What keepalived adds to a `notify` script's own arguments.
    added: Vec<String>,
    user: Option<String>,
}

pub(super) fn add(views: &[View<'_>], server: &mut Server, ledger: &mut Directives) {
    for (step, is_start) in [("post_start", true), ("post_stop", false)] {
        let lists: Vec<_> = views.iter().map(|view| calls(view, is_start, ledger)).collect();
        report_differences(&lists, |call| (call.notify.id, (call.notify.command.clone(), call.user.clone())), ledger);

        for Call { notify, .. } in lists.iter().flatten() {
            let text = notify.command.join(" ").to_lowercase();
            if is_start && ROLE_WORDS.iter().any(|word| text.contains(word)) {
                ledger.hold(notify.id, gaps::CHANGES_ROLE, server);
            } else if is_start && delegate(&notify.command).is_some() {
                ledger.needs_work(notify.id, gaps::ESCAPES);
            }
        }
        server.hooks.extend(hook(&lists[0], ledger).map(|hook| (step, hook)));
    }

    if !server.hooks.is_empty() {
        ledger.note(
            "notify scripts run only on the machine that takes or gives up the address, for at most 30 s. None runs on a \
             standby when it starts, or returns after a crash. A `notify` script gets MASTER or BACKUP, never FAULT",
        );
    }
}

/// Returns the scripts that one machine runs when it takes the addresses, or else when it gives them up.
fn calls<'a>(view: &View<'a>, is_start: bool, ledger: &mut Directives) -> Vec<Call<'a>> {
    let mut calls = Vec::new();
    for (index, block) in view.blocks().enumerate() {
        let call = |notify: &'a Notify, added| Call { notify, added, user: view.user(notify.user.as_ref()) };

        // keepalived has three scripts for giving up an address, and Leaseward has one hook.
        let events = if is_start { Event::Master..=Event::Master } else { Event::Backup..=Event::Stop };
        let own = || block.notify.iter().filter(|notify| events.contains(&notify.event));
        if let Some(chosen) = own().min_by_key(|notify| notify.event) {
            for notify in own() {
                ledger.translated(notify.id, if is_start { "`hooks.post_start`" } else { "`hooks.post_stop`" });
                if notify.command != chosen.command {
                    ledger.needs_work(notify.id, gaps::ONE_STOP_HOOK);
                }
            }
            calls.push(call(chosen, Vec::new()));
        }

        if let Some(notify) = block.notify.iter().find(|notify| notify.event == Event::Any) {
            let (kind, priority) = view.instances.get(index).map_or(("GROUP", 0), |it| ("INSTANCE", it.priority));
            let state = if is_start { "MASTER" } else { "BACKUP" };
            ledger.translated(notify.id, "`hooks.post_start` and `hooks.post_stop`");
            calls.push(call(notify, [kind, &block.name, state, &priority.to_string()].map(String::from).into()));
        }
    }
    calls
}

/// Returns a hook that runs the scripts in turn.
///
/// The shell drops the step's name, which a hook gets as its last argument. It also ignores failures, as keepalived
/// does: a failed `post_stop` would keep the address from moving.
fn hook(calls: &[Call<'_>], ledger: &mut Directives) -> Option<Hook> {
    let user = calls.first()?.user.clone();
    let mut script = String::new();
    for Call { notify, added, user: own } in calls {
        let line = command::for_shell(&[&notify.command[..], added].concat());
        if *own != user {
            ledger.needs_work(notify.id, gaps::ACCOUNT);
        }
        if script.len() + line.len() > TEXT_BYTES_MAX / 4 {
            ledger.needs_work(notify.id, gaps::TOO_LONG);
        } else {
            script = format!("{script}{line}; ");
        }
    }
    Some(Hook { command: vec!["/bin/sh".to_owned(), "-c".to_owned(), script + "exit 0"], user, success_codes: [0] })
}
