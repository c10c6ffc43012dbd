//! Turns tracked scripts, processes and interfaces into a server's `check` and `standby_check`.
//!
//! keepalived runs a script on every machine. Leaseward runs `check` on the machine that has the server, and
//! `standby_check` on the others, so both get the same command.

use super::config::{Config, OWNER, Tracked, Tracker, TrackerKind};
use super::view::{View, report_differences};
use super::{command, gaps};
use crate::limits::TEXT_BYTES_MAX;
use crate::report::{Directives, Id};
use crate::spec::{Check, Millis, Restart, Server, StandbyCheck};

/// One test that a machine must pass.
struct Test {
    /// The directive that asks for it.
    id: Id,
    command: Vec<String>,
    tracker: Tracker,
}

pub(super) fn add(views: &[View<'_>], server: &mut Server, ledger: &mut Directives) {
    let mut lists: Vec<_> = views.iter().map(|view| tests(view, views, ledger)).collect();
    report_differences(&lists, |test| (test.id, (test.command.clone(), test.tracker.user.clone())), ledger);

    // The spec follows the preferred machine. The instances of a sync group often repeat a test.
    let (mut tests, mut bytes): (Vec<Test>, _) = (Vec::new(), 0);
    for test in lists.swap_remove(0) {
        if tests.iter().any(|known| known.command == test.command) {
            continue;
        }
        bytes += command::for_shell(&test.command).len();
        if bytes > TEXT_BYTES_MAX / 2 {
            ledger.needs_work(test.id, gaps::TOO_LONG);
        } else {
            tests.push(test);
        }
    }
    if !tests.is_empty() {
        combine(&tests, server, ledger);
    }
}

/// Returns the tests of one machine.
fn tests(view: &View<'_>, views: &[View<'_>], ledger: &mut Directives) -> Vec<Test> {
    // The agent already watches the links of the addresses.
    let is_watched = |name: &str| {
        view.instances.iter().flat_map(|it| &it.addresses).any(|address| address.interface.as_deref() == Some(name))
    };
    let mut tests = Vec::new();

    let own_links = view.instances.iter().filter(|it| it.tracks_interface && !it.addresses.is_empty());
    for (id, name) in own_links.filter_map(|it| it.interface.as_ref()).filter(|(_, name)| !is_watched(name)) {
        ledger.translated(*id, "checks of the link's state");
        tests.push(Test { id: *id, command: link_check(name), tracker: Tracker::new(*id) });
    }

    for tracked in view.blocks().flat_map(|block| &block.tracked) {
        let id = tracked.id;
        let tracker = match view.config.trackers.get(&(tracked.kind, tracked.name.clone())) {
            Some(tracker) => Tracker { user: view.user(tracker.user.as_ref()), ..tracker.clone() },
            None if tracked.kind != TrackerKind::Interface => {
                ledger.needs_work(id, gaps::UNDEFINED);
                continue;
            }
            None if is_watched(&tracked.name) => {
                ledger.not_needed(id, "the agent watches the links of the addresses itself");
                continue;
            }
            None => Tracker { command: Some(link_check(&tracked.name)), ..Tracker::new(id) },
        };

        ledger.translated(id, "`check` and `standby_check`");
        ledger.translated(tracker.id, "`check` and `standby_check`");
        match tracker.command.clone() {
            None => ledger.needs_work(id, gaps::NO_PROGRAM),
            Some(command) if judge_weight(tracked, &tracker, view, views, ledger) => {
                tests.push(Test { id, command, tracker });
            }
            Some(_) => {}
        }
        if tracked.kind == TrackerKind::Script {
            ledger.note(
                "the import does not read scripts. A check must exit with 1 to give up the address, instead of stopping \
                 keepalived, and it runs as root unless the file names a user",
            );
        }
    }
    tests
}

/// Reports how a weight differs from a check, which always moves the address. Returns whether to keep the test.
fn judge_weight(
    tracked: &Tracked,
    tracker: &Tracker,
    view: &View<'_>,
    views: &[View<'_>],
    ledger: &mut Directives,
) -> bool {
    let weight = tracked.weight.unwrap_or(tracker.weight);
    if weight.is_reversed {
        ledger.needs_work(tracked.id, gaps::REVERSE_WEIGHT);
        return false;
    }
    if weight.amount == 0 {
        return true;
    }

    // A weight moves the address only if it takes the priority below that of the next machine, and that one preempts.
    let is_ignored = view.priority() == OWNER || view.groups.iter().any(|group| !group.uses_weights);
    let is_overtaken = |[better, worse]: &[View<'_>; 2]| {
        weight.amount > better.priority() - worse.priority() && worse.preempts_after_ms().is_some()
    };
    let moves = match views {
        [only] => only.preempts_after_ms().is_some(),
        _ => views.array_windows().all(is_overtaken),
    };
    if is_ignored || !moves {
        ledger.needs_work(tracked.id, gaps::WEAK_WEIGHT);
    }
    ledger.note(
        "checks have no weights: a machine that fails one cannot have the address, even if all machines fail. \
         keepalived kept the address in that case",
    );
    true
}

/// Loopback and tunnel interfaces report `unknown` while they work.
fn link_check(interface: &str) -> Vec<String> {
    ["/bin/grep", "-qxE", "up|unknown", &format!("/sys/class/net/{interface}/operstate")].map(String::from).into()
}

/// Writes one check that passes if all tests do.
fn combine(tests: &[Test], server: &mut Server, ledger: &mut Directives) {
    let command = match tests {
        [only] => only.command.clone(),
        _ => {
            let commands: Vec<_> = tests.iter().map(|test| command::for_shell(&test.command)).collect();
            for test in tests.iter().filter(|test| searches_command_lines(&test.command)) {
                ledger.needs_work(test.id, gaps::MATCHES_SHELL);
            }
            vec!["/bin/sh".to_owned(), "-c".to_owned(), commands.join(" && ")]
        }
    };

    // Any user can test a link, so only a script that names one decides.
    let user = tests.iter().find_map(|test| test.tracker.user.clone());
    for test in tests.iter().filter(|test| test.tracker.user != user && test.id != test.tracker.id) {
        ledger.needs_work(test.id, gaps::ACCOUNT);
    }

    // The check runs as often as the most frequent test, and is as tolerant as the most tolerant one.
    let trackers = || tests.iter().map(|test| &test.tracker);
    let interval = trackers().map(|it| it.interval_ms).min().unwrap_or(1000).max(100);
    let runs = |count: fn(&Tracker) -> u64| {
        trackers().map(|it| (count(it) * it.interval_ms).div_ceil(interval)).max().unwrap_or(1)
    };
    let (rise, fall) = (runs(|it| it.rise), runs(|it| it.fall));
    let timeout = trackers().map(|it| it.timeout_ms.unwrap_or(it.interval_ms)).sum::<u64>().min(3_600_000);

    // A failed check prevents failback for `cluster_per`. That need only last until the standby check has failed too.
    let window = Some(Millis((fall * (interval + timeout)).div_ceil(1000) * 1000 + 2000));
    let has_command = server.command.is_some();
    let (interval, timeout, none) = (Millis(interval), Millis(timeout), has_command.then_some(0));
    server.restart = Some(Restart { in_place: none, per: window, cluster: none, cluster_per: window });
    server.standby_check =
        Some(StandbyCheck { command: command.clone(), user: user.clone(), interval, timeout, rise, fall });
    let context = has_command.then_some("host");
    server.check = Some(Check { kind: "command", command, context, interval, timeout, misses: fall });
    server.user = user;
}

/// Returns whether a command would match the command line of a shell that contains it.
fn searches_command_lines(argv: &[String]) -> bool {
    let words = || argv.iter().flat_map(|word| word.split(' '));
    let runs = |program| words().any(|word| word.rsplit('/').next() == Some(program));
    let is_full = words().any(|word| word == "--full" || word.starts_with('-') && word.contains('f'));
    let is_anchored = words().any(|word| word.starts_with('^'));
    runs("ps") || (runs("pgrep") || runs("pkill")) && is_full && !is_anchored
}

/// Settles the trackers that no instance uses.
pub(super) fn report_unused(config: &Config, ledger: &mut Directives) {
    let blocks = config.instances.iter().map(|it| &it.block).chain(config.groups.iter().map(|it| &it.block));
    let used: std::collections::BTreeSet<_> = blocks.flat_map(|it| &it.tracked).map(|it| (it.kind, &it.name)).collect();
    for (_, tracker) in config.trackers.iter().filter(|((kind, name), _)| !used.contains(&(*kind, name))) {
        ledger.not_needed(tracker.id, "no instance tracks it, so keepalived does not run it");
        ledger.cover(tracker.id);
    }
}
