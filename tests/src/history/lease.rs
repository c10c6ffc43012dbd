//! Checks leases: holders never overlap, tokens only increase, and guarded resources lose no updates.
//!
//! The interval between a holder's first and last successful check lies within the time in which it considered the
//! lease valid. Overlapping intervals therefore prove two holders. No tolerance is needed, because the validity check
//! includes the clock margin (rule R1).

use std::collections::{BTreeMap, BTreeSet};

/// An interval in which a client considered its lease valid, or a server executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold {
    /// The lease, or the server.
    pub lease: String,
    /// The holder.
    pub owner: String,
    /// Its machine. A server keeps its token when it restarts in place, but never on another machine.
    pub location: String,
    /// Under which token.
    pub token: u64,
    /// The first moment that is known.
    pub from: u64,
    /// The last one.
    pub to: u64,
}

/// Something that a guarded resource took, under a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effect {
    /// The resource.
    pub resource: String,
    /// The token that came with it.
    pub token: u64,
    /// When it was taken.
    pub at: u64,
}

/// Returns each pair of holders of one lease at one time.
#[must_use]
pub fn overlaps(holds: &[Hold]) -> Vec<String> {
    let mut violations = Vec::new();
    for (lease, holds) in by_start(holds) {
        // The one that lasts longest so far: it overlaps the next one if any does.
        let mut longest: Option<&Hold> = None;
        for hold in holds {
            if let Some(before) = longest.filter(|before| hold.from <= before.to && !is_same_grant(before, hold)) {
                violations.push(format!(
                    "{lease}: {} (token {}) and {} (token {}) at one time, for {} ns",
                    before.owner,
                    before.token,
                    hold.owner,
                    hold.token,
                    before.to.min(hold.to) - hold.from
                ));
            }
            longest = longest.filter(|before| before.to >= hold.to).or(Some(hold));
        }
    }
    violations
}

/// Returns how long there was more than one holder, in nanoseconds, over all leases.
#[must_use]
pub fn overlap_ns(holds: &[Hold]) -> u64 {
    let mut sum = 0;
    for holds in by_start(holds).values() {
        let mut until = 0;
        for hold in holds {
            sum += hold.to.min(until).saturating_sub(hold.from);
            until = until.max(hold.to);
        }
    }
    sum
}

/// Returns each token that was not greater than all before it.
#[must_use]
pub fn token_regressions(holds: &[Hold]) -> Vec<String> {
    let mut violations = Vec::new();
    for (lease, holds) in by_start(holds) {
        let mut greatest: Option<&Hold> = None;
        for hold in holds {
            match greatest {
                Some(before) if hold.token < before.token => violations.push(format!(
                    "{lease}: token {} of {} came after {} of {}",
                    hold.token, hold.owner, before.token, before.owner
                )),
                Some(before) if hold.token == before.token && hold.location != before.location => {
                    violations
                        .push(format!("{lease}: {} and {} have token {}", before.location, hold.location, hold.token));
                }
                _ => greatest = Some(hold),
            }
        }
    }
    violations
}

/// Returns each effect that a resource took under a smaller token than one before it.
#[must_use]
pub fn stale_token_effects(effects: &[Effect]) -> Vec<String> {
    let mut order: Vec<&Effect> = effects.iter().collect();
    order.sort_by_key(|effect| effect.at);
    let mut greatest: BTreeMap<&str, u64> = BTreeMap::new();
    let mut violations = Vec::new();
    for Effect { resource, token, at } in order {
        let before = greatest.entry(resource).or_default();
        if token < before {
            violations.push(format!("{resource}: token {token} was taken after {before}, at {at}"));
        }
        *before = (*before).max(*token);
    }
    violations
}

/// The elements that were added to one set, by outcome, and the set's final content.
#[derive(Debug, Clone, Default)]
pub struct Additions {
    /// Acknowledged.
    pub ok: BTreeSet<u64>,
    /// Refused.
    pub failed: BTreeSet<u64>,
    /// Of unknown outcome.
    pub unknown: BTreeSet<u64>,
    /// The final elements, in their stored order.
    pub last: Vec<u64>,
}

/// Returns the elements that were lost, are present although refused or never added, or are present twice.
#[must_use]
pub fn set_violations(resource: &str, added: &Additions) -> Vec<String> {
    let mut violations = Vec::new();
    let present: BTreeSet<u64> = added.last.iter().copied().collect();
    let mut report = |description: &str, elements: Vec<u64>| {
        if !elements.is_empty() {
            violations.push(format!("{resource}: {} {description}, such as {}", elements.len(), elements[0]));
        }
    };
    report("acknowledged and lost", added.ok.difference(&present).copied().collect());
    report("refused and there", added.failed.intersection(&present).copied().collect());
    let was_requested =
        |element: &&u64| [&added.ok, &added.failed, &added.unknown].iter().any(|set| set.contains(element));
    report("present but never added", present.iter().filter(|element| !was_requested(element)).copied().collect());
    let mut seen = BTreeSet::new();
    report("there twice", added.last.iter().filter(|element| !seen.insert(**element)).copied().collect());
    violations
}

fn is_same_grant(first: &Hold, other: &Hold) -> bool {
    first.owner == other.owner && first.token == other.token
}

fn by_start(holds: &[Hold]) -> BTreeMap<&str, Vec<&Hold>> {
    let mut leases: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
    for hold in holds {
        leases.entry(&hold.lease).or_default().push(hold);
    }
    for holds in leases.values_mut() {
        holds.sort_by_key(|hold| (hold.from, hold.to));
    }
    leases
}
