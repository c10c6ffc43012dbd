//! Turns notify scripts into a server's `post_start` and `post_stop` hooks.

use leaseward_state::server::delegate;

use super::config::{Event, Notify};
use super::view::{View, report_differences};
use super::{command, gaps};
use crate::limits::TEXT_BYTES_MAX;
use crate::report::Directives;
use crate::spec::{Hook, Server};

const CONNTRACKD_NOTE: &str = "the hooks run conntrackd's primary-backup.sh, but no hook runs on a backup that boots. Set \
    `StartupResync on` in the `Mode` block of each conntrackd.conf and enable conntrackd's unit, or a failback ends the \
    open connections. If you have added to that script, see how-to/from-keepalived.md#notify-scripts in the manual";

/// One script of a hook.
struct Call<'a> {
    notify: &'a Notify,
    /// What keepalived adds to a `notify` script's own arguments.
    added: Vec<String>,
    user: Option<String>,
}

pub(super) fn add(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    for (step, is_start) in [("post_start", true), ("post_stop", false)] {
        let lists: Vec<_> = views.iter().map(|view| calls(view, is_start, directives)).collect();
        report_differences(
            &lists,
            |call| (call.notify.id, (call.notify.command.clone(), call.user.clone())),
            directives,
        );

        for Call { notify, .. } in lists.iter().flatten() {
            // keepalived also runs these on a machine that starts as a backup, which is how a database learns that it
            // is no longer the primary. A command line does not tell such a script from one that sends a message.
            // conntrackd's script is known, and conntrackd can catch up by itself.
            if conntrackd_state(notify).is_some() {
                directives.note(CONNTRACKD_NOTE);
            } else if !is_start {
                directives.mark_unsafe(notify.id, gaps::MAY_SET_ROLE, server);
            } else if delegate(&notify.command).is_some() {
                directives.needs_work(notify.id, gaps::ESCAPES);
            }
        }
        server.hooks.extend(hook(&lists[0], directives).map(|hook| (step, hook)));
    }
}

/// Returns the scripts that one machine runs when it takes the addresses, or else when it gives them up.
fn calls<'a>(view: &View<'a>, is_start: bool, directives: &mut Directives) -> Vec<Call<'a>> {
    let mut calls = Vec::new();
    for (index, block) in view.blocks().enumerate() {
        let call = |notify: &'a Notify, added| Call { notify, added, user: view.user(notify.user.as_ref()) };

        // keepalived has three scripts for giving up an address, and Leaseward has one hook.
        let events = if is_start { Event::Master..=Event::Master } else { Event::Backup..=Event::Stop };
        let scripts = || block.notify.iter().filter(|notify| events.contains(&notify.event));
        if let Some(chosen) = scripts().min_by_key(|notify| notify.event) {
            for notify in scripts() {
                directives.translated(notify.id, if is_start { "`hooks.post_start`" } else { "`hooks.post_stop`" });
                // conntrackd's `backup` does all that its `fault` does.
                let is_included = conntrackd_state(chosen) == Some("backup") && conntrackd_state(notify).is_some();
                if notify.command != chosen.command && !is_included {
                    directives.needs_work(notify.id, gaps::ONE_STOP_HOOK);
                }
            }
            calls.push(call(chosen, Vec::new()));
        }

        if let Some(notify) = block.notify.iter().find(|notify| notify.event == Event::Any) {
            let (kind, priority) =
                view.instances.get(index).map_or(("GROUP", 0), |instance| ("INSTANCE", instance.priority));
            let state = if is_start { "MASTER" } else { "BACKUP" };
            directives.translated(notify.id, "`hooks.post_start` and `hooks.post_stop`");
            calls.push(call(notify, [kind, &block.name, state, &priority.to_string()].map(String::from).into()));
        }
    }
    calls
}

/// Returns the argument of the script that comes with conntrackd, if this is that script with the event's usual argument.
fn conntrackd_state(notify: &Notify) -> Option<&str> {
    let [script, state] = &notify.command[..] else { return None };
    let is_usual = matches!(
        (notify.event, state.as_str()),
        (Event::Master, "primary") | (Event::Backup | Event::Fault | Event::Stop, "backup" | "fault")
    );
    (is_usual && script.contains("conntrack") && script.ends_with("/primary-backup.sh")).then_some(state.as_str())
}

/// Returns a hook that starts the scripts in the background.
///
/// keepalived neither waits for a script, nor kills it, nor reads its exit code, whereas a slow or failed `post_stop`
/// would keep the address from moving. The shell also drops the step's name, which a hook gets as its last argument.
fn hook(calls: &[Call<'_>], directives: &mut Directives) -> Option<Hook> {
    let user = calls.first()?.user.clone();
    let mut script = String::new();
    for Call { notify, added, user: call_user } in calls {
        let line = command::for_shell(&[&notify.command[..], added].concat());
        if *call_user != user {
            directives.needs_work(notify.id, gaps::ACCOUNT);
        }
        if script.len() + line.len() > TEXT_BYTES_MAX / 4 {
            directives.needs_work(notify.id, gaps::TOO_LONG);
        } else {
            script = format!("{script}{line} & ");
        }
    }
    Some(Hook { command: vec!["/bin/sh".to_owned(), "-c".to_owned(), script + "exit 0"], user })
}
