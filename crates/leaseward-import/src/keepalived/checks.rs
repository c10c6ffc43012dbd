//! Turns tracked scripts, processes and interfaces into a server's `check` and `standby_check`.
//!
//! keepalived runs a script on every machine. Leaseward runs `check` on the machine that has the server, and
//! `standby_check` on the others, so both get the same command. The exception is a test with a weight: keepalived
//! gives the address to some machine even if all fail it, so it must not become a condition for starting.

use super::config::{Config, OWNER, Tracker, TrackerKind, Weight};
use super::view::{View, report_differences};
use super::{command, gaps};
use crate::limits::TEXT_BYTES_MAX;
use crate::report::{Directives, Id};
use crate::spec::{Check, Millis, Restart, Server, StandbyCheck};

/// How much later than in keepalived a joined check may notice a failure or a recovery without being reported.
const LATENESS_MS_MAX: u64 = 5000;

/// One test that a machine must pass.
struct Test {
    /// The directive that asks for it.
    id: Id,
    kind: TrackerKind,
    command: Vec<String>,
    tracker: Tracker,
}

impl Test {
    fn is_weighted(&self) -> bool {
        self.tracker.weight.amount != 0
    }

    fn timeout_ms(&self) -> u64 {
        self.tracker.timeout_ms.unwrap_or(self.tracker.interval_ms)
    }

    /// Returns everything that decides when the test moves the address.
    fn behaviour(&self) -> impl Ord + use<> {
        let Tracker { user, interval_ms, rise, fall, .. } = &self.tracker;
        (self.command.clone(), user.clone(), [*interval_ms, self.timeout_ms(), *rise, *fall], self.is_weighted())
    }

    /// Returns the test as a part of a shell command, in which a script keeps its own timeout.
    fn for_shell(&self) -> String {
        let (line, seconds) = (command::for_shell(&self.command), self.timeout_ms() as f64 / 1000.0);
        if self.kind == TrackerKind::Script { format!("timeout -s KILL {seconds} {line}") } else { line }
    }
}

pub(super) fn add(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    let mut lists: Vec<_> = views.iter().map(|view| tests(view, views, directives)).collect();
    report_differences(&lists, |test| (test.id, test.behaviour()), directives);

    // The spec follows the preferred machine. The instances of a sync group often repeat a test.
    let (mut tests, mut bytes): (Vec<Test>, _) = (Vec::new(), 0);
    for test in lists.swap_remove(0) {
        if tests.iter().any(|known| known.command == test.command && known.behaviour() == test.behaviour()) {
            continue;
        }
        bytes += test.for_shell().len();
        if bytes > TEXT_BYTES_MAX / 2 {
            directives.needs_work(test.id, gaps::TOO_LONG);
        } else {
            tests.push(test);
        }
    }
    combine(&tests, server, directives);
}

/// Returns the tests of one machine.
fn tests(view: &View<'_>, views: &[View<'_>], directives: &mut Directives) -> Vec<Test> {
    // The agent already watches the links of the addresses.
    let is_watched = |name: &str| {
        view.instances
            .iter()
            .flat_map(|instance| &instance.addresses)
            .any(|address| address.interface.as_deref() == Some(name))
    };
    let mut tests = Vec::new();

    let link_trackers = view.instances.iter().filter(|instance| instance.tracks_interface);
    for (id, name) in
        link_trackers.filter_map(|instance| instance.interface.as_ref()).filter(|(_, name)| !is_watched(name))
    {
        directives.translated(*id, "checks of the link's state");
        tests.push(Test {
            id: *id,
            kind: TrackerKind::Interface,
            command: link_check(name),
            tracker: Tracker::new(*id),
        });
    }

    for tracked in view.blocks().flat_map(|block| &block.tracked) {
        let id = tracked.id;
        let mut tracker = match view.config.trackers.get(&(tracked.kind, tracked.name.clone())) {
            Some(tracker) => Tracker { user: view.user(tracker.user.as_ref()), ..tracker.clone() },
            None if tracked.kind != TrackerKind::Interface => {
                directives.needs_work(id, gaps::UNDEFINED);
                continue;
            }
            None if is_watched(&tracked.name) => {
                directives.not_needed(id, "the agent watches the links of the addresses itself");
                continue;
            }
            None => Tracker { command: Some(link_check(&tracked.name)), ..Tracker::new(id) },
        };

        directives.translated(id, "`check` and `standby_check`");
        directives.translated(tracker.id, "`check` and `standby_check`");
        tracker.weight = tracked.weight.unwrap_or(tracker.weight);
        if tracker.stops_keepalived {
            directives.needs_work(id, gaps::USES_KEEPALIVED);
        }
        match tracker.command.clone() {
            None => directives.needs_work(id, gaps::NO_PROGRAM),
            Some(command) if classify_weight(id, tracker.weight, view, views, directives) => {
                tests.push(Test { id, kind: tracked.kind, command, tracker });
            }
            Some(_) => {}
        }
        if tracked.kind == TrackerKind::Script {
            directives.note(
                "run each check on each machine before you stop keepalived, which skips a script that it cannot run. A \
                 check must exit with 1 to give up the address, and it runs as root unless the file names a user",
            );
        }
    }
    tests
}

/// Reports how a weight differs from a check, which always moves the address. Returns whether to keep the test.
fn classify_weight(id: Id, weight: Weight, view: &View<'_>, views: &[View<'_>], directives: &mut Directives) -> bool {
    if weight.is_reversed {
        directives.needs_work(id, gaps::REVERSE_WEIGHT);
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
        directives.needs_work(id, gaps::WEAK_WEIGHT);
    }
    directives.needs_work(id, gaps::WEIGHT);
    true
}

/// Loopback and tunnel interfaces report `unknown` while they work.
fn link_check(interface: &str) -> Vec<String> {
    ["/bin/grep", "-qxE", "up|unknown", &format!("/sys/class/net/{interface}/operstate")].map(String::from).into()
}

/// Returns a command that passes if all tests do.
fn combined_command<'a>(tests: impl Iterator<Item = &'a Test>) -> Option<Vec<String>> {
    match &tests.collect::<Vec<_>>()[..] {
        [] => None,
        [only] => Some(only.command.clone()),
        several => {
            let commands: Vec<_> = several.iter().map(|test| test.for_shell()).collect();
            Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), commands.join(" && ")])
        }
    }
}

/// Writes one check for all tests, and one standby check for those without a weight.
fn combine(tests: &[Test], server: &mut Server, directives: &mut Directives) {
    let Some(command) = combined_command(tests.iter()) else { return };
    for test in tests.iter().filter(|test| tests.len() > 1 && searches_command_lines(&test.command)) {
        directives.needs_work(test.id, gaps::MATCHES_SHELL);
    }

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
    let timeout = tests.iter().map(Test::timeout_ms).sum::<u64>().min(3_600_000);
    for Test { id, tracker, .. } in tests {
        let is_late = |runs, tracker_runs| runs * interval > tracker_runs * tracker.interval_ms + LATENESS_MS_MAX;
        if is_late(fall, tracker.fall) || is_late(rise, tracker.rise) {
            directives.needs_work(*id, gaps::MIXED_TIMING);
        }
    }

    // Without a standby check, a failback would return the address to a broken machine again and again.
    if tests.iter().any(Test::is_weighted) {
        server.failback = None;
    }

    // A failed check prevents failback for `cluster_per`. A machine that the server has just left counts as fit, so
    // that must last until the standby check has failed too, or has passed `rise` times.
    let window = Some(Millis((fall * (interval + timeout)).max(rise * interval).div_ceil(1000) * 1000 + 2000));

    let has_command = server.command.is_some();
    let (interval, timeout) = (Millis(interval), Millis(timeout));
    let zero = has_command.then_some(0);
    server.restart = Some(Restart { in_place: zero, per: window, cluster: zero, cluster_per: window });
    server.standby_check = combined_command(tests.iter().filter(|test| !test.is_weighted()))
        .map(|command| StandbyCheck { command, user: user.clone(), interval, timeout, rise, fall });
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
pub(super) fn report_unused(config: &Config, directives: &mut Directives) {
    let blocks =
        config.instances.iter().map(|instance| &instance.block).chain(config.groups.iter().map(|group| &group.block));
    let used: std::collections::BTreeSet<_> =
        blocks.flat_map(|block| &block.tracked).map(|tracked| (tracked.kind, &tracked.name)).collect();
    for (_, tracker) in config.trackers.iter().filter(|((kind, name), _)| !used.contains(&(*kind, name))) {
        directives.not_needed(tracker.id, "no instance tracks it, so keepalived does not run it");
        directives.cover(tracker.id);
    }
}
