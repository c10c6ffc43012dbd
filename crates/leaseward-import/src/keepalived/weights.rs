//! Decides which tests with a weight become a server's preference check.
//!
//! In keepalived, such a test changes the machine's priority, so its effect depends on the other machines' files. A
//! preference check has no amount: its failure always moves the server to a machine that passes.
//!
//! Invariant: a test that never decided which machine has the address stays out of the spec. If the spec moves the
//! address where keepalived did not, a note says so.

use std::collections::{BTreeMap, BTreeSet};

use super::config::OWNER;
use super::gaps;
use super::test::Test;
use super::view::View;
use crate::report::Directives;

/// The weights on one machine.
struct Scale<'a> {
    base: u8,
    preempts: bool,
    /// The weight of each command. The instances of a sync group often repeat a test, which then counts once.
    weights: BTreeMap<&'a [String], i64>,
    /// What the positive weights add while their tests pass.
    bonus: i64,
}

impl<'a> Scale<'a> {
    fn new(view: &View<'_>, tests: &'a [Test]) -> Self {
        let weights: BTreeMap<_, _> = tests.iter().map(|test| (&test.command[..], test.weight())).collect();
        let bonus = weights.values().filter(|weight| **weight > 0).sum();
        Self { base: view.priority(), preempts: view.preempts_after_ms().is_some(), weights, bonus }
    }

    /// Returns the priority while these commands fail and all others pass.
    fn priority(&self, failed: &[&[String]]) -> i64 {
        if self.base == OWNER {
            return OWNER.into();
        }
        let lost: i64 = failed.iter().filter_map(|command| self.weights.get(command)).map(|weight| weight.abs()).sum();
        (i64::from(self.base) + self.bonus - lost).clamp(1, i64::from(OWNER) - 1)
    }
}

/// How often a failure gave the address to a healthy machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Never,
    Sometimes,
    Always,
}

/// Returns the effect of a failure of these commands on one machine. The preferred machine comes first.
fn effect(scales: &[Scale<'_>], failed: &[&[String]]) -> Effect {
    if let [only] = scales {
        // The other machines are unknown, but none overtakes an owner.
        return if only.base == OWNER { Effect::Never } else { Effect::Sometimes };
    }

    let (mut is_ever, mut is_always) = (false, true);
    for (at, better) in scales.iter().enumerate() {
        let lowered = better.priority(failed);
        for worse in &scales[at + 1..] {
            let is_overtaken = lowered < worse.priority(&[]);
            // Without preemption, the priorities still choose between two backups when the master is lost.
            is_ever |= is_overtaken && (better.preempts || worse.preempts || scales.len() > 2);
            is_always &= is_overtaken && better.preempts && worse.preempts;
        }
    }
    match (is_ever, is_always) {
        (false, _) => Effect::Never,
        (true, false) => Effect::Sometimes,
        (true, true) => Effect::Always,
    }
}

/// Removes the tests that never moved the address. `lists` has the weighted tests of each of the `views`.
pub(super) fn keep_effective(name: &str, views: &[View<'_>], lists: &mut [Vec<Test>], directives: &mut Directives) {
    let scales: Vec<_> = views.iter().zip(&*lists).map(|(view, tests)| Scale::new(view, tests)).collect();
    let commands: BTreeSet<_> = scales.iter().flat_map(|scale| scale.weights.keys().copied()).collect();
    let mut effects: BTreeMap<_, _> = commands.iter().map(|command| (*command, effect(&scales, &[command]))).collect();

    // Weights that are each too small may be enough together.
    let weak: Vec<_> = commands.iter().copied().filter(|command| effects[command] == Effect::Never).collect();
    if effect(&scales, &weak) != Effect::Never {
        effects.extend(weak.iter().map(|command| (*command, Effect::Sometimes)));
    }

    // A script that stops keepalived gave up the address, whatever its weight.
    for test in lists.iter().flatten().filter(|test| test.uses_keepalived()) {
        effects.insert(&test.command, Effect::Always);
    }

    // `candidates` and `failback` follow the priorities without the weights.
    let is_reordered = scales.array_windows().any(|[better, worse]| {
        better.bonus != worse.bonus && better.priority(&[]).cmp(&worse.priority(&[])) != better.base.cmp(&worse.base)
    });
    for test in lists.iter().flatten().filter(|test| is_reordered && test.weight() > 0) {
        directives.needs_work(test.id, gaps::DIFFERS);
    }

    effects.retain(|_, effect| *effect != Effect::Never);
    note_differences(name, views, &effects.values().copied().collect::<Vec<_>>(), directives);

    let reason = if views.iter().all(|view| view.preempts_after_ms().is_none()) {
        "with `nopreempt`, its weight never moved the address"
    } else if views[0].priority() == OWNER {
        "keepalived ignores a weight at priority 255"
    } else {
        "its weight is too small to change the order of the priorities"
    };
    let kept: BTreeSet<_> = effects.into_keys().map(<[String]>::to_vec).collect();
    for test in lists.iter_mut().flat_map(|tests| tests.extract_if(.., |test| !kept.contains(&test.command))) {
        leave_out(name, &test, reason, directives);
    }
}

/// Notes where one preference check behaves differently from tests with these effects.
fn note_differences(name: &str, views: &[View<'_>], effects: &[Effect], directives: &mut Directives) {
    if effects.contains(&Effect::Sometimes) {
        let condition = match views {
            [_] => "only if that machine preempted and the weight was large enough, which one file does not show",
            _ => "only in some cases, because of `nopreempt` or of a weight that is too small for some priorities",
        };
        directives.note(format!(
            "{name}: a failed `preference_check` always moves the address to a machine that passes. keepalived did so \
             {condition}"
        ));
    }
    if effects.len() > 1 {
        directives.note(format!(
            "{name}: `preference_check` passes only if all weighted tests do. If every machine fails one of them, the \
             address stays, where keepalived compared the sums of the weights"
        ));
    }
}

/// Reports a weighted test that the spec lacks.
pub(super) fn leave_out(name: &str, test: &Test, reason: &'static str, directives: &mut Directives) {
    directives.not_needed(test.id, reason);
    directives.not_needed(test.tracker.id, reason);
    directives.note(format!(
        "{name}: the spec lacks a weighted test: {reason}. So the test no longer runs, and the address stays when it \
         would fail. To have the address move, add the test as `preference_check`"
    ));
}
