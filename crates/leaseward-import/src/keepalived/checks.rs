//! Turns tracked scripts, processes and interfaces into a server's checks.
//!
//! keepalived runs a script on every machine. Leaseward runs `check` on the machine that has the server, and
//! `standby_check` on the others, so both get the same command. A test with a weight becomes the `preference_check`
//! instead, because keepalived gives the address to some machine even if all fail it.

use super::config::{Config, OWNER, Tracker, TrackerKind};
use super::test::Test;
use super::view::{View, report_differences};
use super::{gaps, weights};
use crate::limits::TEXT_BYTES_MAX;
use crate::report::Directives;
use crate::spec::{Check, MachineCheck, Millis, Restart, Server};

/// How much later than in keepalived a joined check may notice a failure or a recovery without being reported.
const LATENESS_MS_MAX: u64 = 5000;

/// The time that a shell gets to end a reversed script after its timeout, which counts as a pass.
const REVERSE_MARGIN_MS: u64 = 1000;

pub(super) fn add(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    let (mut weighted, required): (Vec<Vec<_>>, Vec<Vec<_>>) = views
        .iter()
        .map(|view| tests(&server.name, view, directives).into_iter().partition(|test| test.weight() != 0))
        .unzip();
    weights::keep_effective(&server.name, views, &mut weighted, directives);

    let mut bytes = 0;
    let required = choose(required, "`check` and `standby_check`", &mut bytes, directives);
    if let Some(check) = combine(&required, directives) {
        require(check, server);
    }
    let weighted = choose(weighted, "`preference_check`", &mut bytes, directives);
    server.preference_check = combine(&weighted, directives);
}

/// Returns the tests for the spec's `keys`, from a list for each machine. `bytes` counts the length of all commands.
fn choose(mut lists: Vec<Vec<Test>>, keys: &'static str, bytes: &mut usize, directives: &mut Directives) -> Vec<Test> {
    report_differences(&lists, |test| (test.id, test.behaviour()), directives);
    for test in lists.iter().flatten() {
        directives.translated(test.id, keys);
        directives.translated(test.tracker.id, keys);
        if test.kind == TrackerKind::Script {
            directives.note(
                "run each check on each machine before you stop keepalived, which skips a script that it cannot run. A \
                 check must exit with 1 to give up the address, and it runs as root unless the file names a user",
            );
        }
    }

    // The spec follows the preferred machine. The instances of a sync group often repeat a test.
    let mut tests: Vec<Test> = Vec::new();
    for test in lists.swap_remove(0) {
        if tests.iter().any(|known| known.command == test.command && known.behaviour() == test.behaviour()) {
            continue;
        }
        *bytes += test.for_shell().len();
        if *bytes > TEXT_BYTES_MAX / 2 {
            directives.needs_work(test.id, gaps::TOO_LONG);
        } else {
            tests.push(test);
        }
    }
    tests
}

/// Returns the tests of one machine.
fn tests(server: &str, view: &View<'_>, directives: &mut Directives) -> Vec<Test> {
    // The agent already watches the links of the addresses.
    let is_watched = |name: &str| view.addresses().any(|address| address.interface.as_deref() == Some(name));
    let mut tests = Vec::new();

    let link_trackers = view.instances.iter().filter(|instance| instance.tracks_interface);
    for (id, name) in
        link_trackers.filter_map(|instance| instance.interface.as_ref()).filter(|(_, name)| !is_watched(name))
    {
        tests.push(Test {
            id: *id,
            kind: TrackerKind::Interface,
            command: link_check(name),
            tracker: Tracker::new(*id),
        });
    }

    let of_instances = view.instances.iter().flat_map(|instance| &instance.block.tracked).map(|line| (line, false));
    let of_groups = view.groups.iter().flat_map(|group| &group.block.tracked).map(|line| (line, true));
    let is_weight_refused = view.groups.iter().any(|group| !group.uses_weights);
    for (tracked, is_of_group) in of_instances.chain(of_groups) {
        let id = tracked.id;
        let mut tracker = match view.config.trackers.get(&(tracked.kind, tracked.name.clone())) {
            Some(tracker) => Tracker { user: view.user(tracker.user.as_ref()), ..tracker.clone() },
            None if tracked.kind != TrackerKind::Interface => {
                directives.needs_work(id, gaps::UNDEFINED);
                continue;
            }
            None if is_watched(&tracked.name) && !tracked.weight.is_some_and(|weight| weight.is_reversed) => {
                directives.not_needed(id, "the agent watches the links of the addresses itself");
                continue;
            }
            None => Tracker { command: Some(link_check(&tracked.name)), ..Tracker::new(id) },
        };

        tracker.weight = tracked.weight.unwrap_or(tracker.weight);
        if tracker.weight.is_reversed {
            (tracker.rise, tracker.fall) = (tracker.fall, tracker.rise);
        }
        if tracker.stops_keepalived {
            directives.needs_work(id, gaps::USES_KEEPALIVED);
        }
        let Some(command) = tracker.command.clone() else {
            directives.translated(tracker.id, "the checks");
            directives.needs_work(id, gaps::NO_PROGRAM);
            continue;
        };

        // A sync group accepts the weights of its own trackers unless it has an owner, but those of its instances only
        // on request. keepalived then drops the weight, or the whole script.
        let mut test = Test { id, kind: tracked.kind, command, tracker };
        match test.kind {
            _ if is_of_group && view.priority() == OWNER => test.tracker.weight.amount = 0,
            _ if is_of_group || !is_weight_refused || test.weight() == 0 => {}
            TrackerKind::Interface => test.tracker.weight.amount = 0,
            TrackerKind::Process => {}
            TrackerKind::Script => {
                let reason = "keepalived ignores it in a sync group without `sync_group_tracking_weight`";
                weights::leave_out(server, &test, reason, directives);
                continue;
            }
        }
        tests.push(test);
    }
    tests
}

/// Loopback and tunnel interfaces report `unknown` while they work.
fn link_check(interface: &str) -> Vec<String> {
    ["/bin/grep", "-qxE", "up|unknown", &format!("/sys/class/net/{interface}/operstate")].map(String::from).into()
}

/// Returns one check that passes if all tests do.
fn combine(tests: &[Test], directives: &mut Directives) -> Option<MachineCheck> {
    let command = match tests {
        [] => return None,
        [only] if !only.is_reversed() => only.command.clone(),
        _ => {
            for test in tests.iter().filter(|test| searches_command_lines(&test.command)) {
                directives.needs_work(test.id, gaps::MATCHES_SHELL);
            }
            let commands: Vec<_> = tests.iter().map(Test::for_shell).collect();
            vec!["/bin/sh".to_owned(), "-c".to_owned(), commands.join(" && ")]
        }
    };

    // Any user can test a link, so only a script that names one decides.
    let user = tests.iter().find_map(|test| test.tracker.user.clone());
    for test in tests.iter().filter(|test| test.tracker.user != user && test.kind != TrackerKind::Interface) {
        directives.needs_work(test.id, gaps::ACCOUNT);
    }

    // The check runs as often as the most frequent test, and is as tolerant as the most tolerant one.
    let trackers = || tests.iter().map(|test| &test.tracker);
    let interval = trackers().map(|tracker| tracker.interval_ms).min().unwrap_or(Tracker::DEFAULT_INTERVAL_MS).max(100);
    let runs = |count: fn(&Tracker) -> u64| {
        trackers().map(|tracker| (count(tracker) * tracker.interval_ms).div_ceil(interval)).max().unwrap_or(1)
    };
    let (rise, fall) = (runs(|tracker| tracker.rise), runs(|tracker| tracker.fall));
    let margin = if tests.iter().any(Test::is_reversed) { REVERSE_MARGIN_MS } else { 0 };
    let timeout = (tests.iter().map(Test::timeout_ms).sum::<u64>() + margin).min(3_600_000);
    for Test { id, tracker, .. } in tests {
        let is_late = |runs, tracker_runs| runs * interval > tracker_runs * tracker.interval_ms + LATENESS_MS_MAX;
        if is_late(fall, tracker.fall) || is_late(rise, tracker.rise) {
            directives.needs_work(*id, gaps::MIXED_TIMING);
        }
    }
    Some(MachineCheck { command, user, interval: Millis(interval), timeout: Millis(timeout), rise, fall })
}

/// Lets the server run only on a machine that passes this check.
fn require(check: MachineCheck, server: &mut Server) {
    let MachineCheck { interval, timeout, rise, fall, .. } = check;

    // A failed check prevents failback for `cluster_per`. A machine that the server has just left counts as fit, so
    // that must last until the standby check has failed too, or has passed `rise` times.
    let window = Some(Millis((fall * (interval.0 + timeout.0)).max(rise * interval.0).div_ceil(1000) * 1000 + 2000));

    let has_command = server.command.is_some();
    server.restart = Some(Restart { in_place: has_command.then_some(0), per: window, cluster_per: window });
    let (command, context) = (check.command.clone(), has_command.then_some("host"));
    server.check = Some(Check { kind: "command", command, context, interval, timeout, misses: fall });
    server.user.clone_from(&check.user);
    server.standby_check = Some(check);
}

/// Returns whether a command would match the command line of a shell that contains it.
fn searches_command_lines(argv: &[String]) -> bool {
    let words = || argv.iter().flat_map(|word| word.split(' '));
    let runs = |program| words().any(|word| word.rsplit('/').next() == Some(program));
    let is_full = words().any(|word| word == "--full" || word.starts_with('-') && word.contains('f'));
    let is_anchored = words().any(|word| word.starts_with('^'));
    runs("ps") || (runs("pgrep") || runs("pkill")) && is_full && !is_anchored
}

/// Settles the trackers that no spec has.
pub(super) fn report_unused(config: &Config, directives: &mut Directives) {
    let blocks =
        config.instances.iter().map(|instance| &instance.block).chain(config.groups.iter().map(|group| &group.block));
    let used: std::collections::BTreeSet<_> =
        blocks.flat_map(|block| &block.tracked).map(|tracked| (tracked.kind, &tracked.name)).collect();
    for ((kind, name), tracker) in &config.trackers {
        if !used.contains(&(*kind, name)) {
            directives.not_needed(tracker.id, "no instance tracks it, so keepalived does not run it");
        }
        if !directives.is_translated(tracker.id) {
            directives.cover(tracker.id);
        }
    }
}
