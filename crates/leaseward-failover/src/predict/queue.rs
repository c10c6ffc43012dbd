//! Computes how long servers wait for start slots and for `concurrent_starts`.
//!
//! Invariant: as on the leader, a server that cannot start yet holds up no later one.

use std::collections::BTreeSet;

/// One server's start. Times are in milliseconds.
pub(super) struct Start {
    /// The index of its machine.
    pub(super) machine: usize,
    /// When it would begin without any limit.
    pub(super) ready_ms: u64,
    pub(super) takes_ms: u64,
    /// The indices of the starts that must end first.
    pub(super) after: Vec<usize>,
}

/// Returns how much later each start begins. The earlier ones in `starts` get the first choice. `slots` has the limit of
/// each machine, and `limit` is that of the cluster. Zero means no limit.
pub(super) fn delays(starts: &[Start], slots: &[u32], limit: u32) -> Vec<u64> {
    let is_below = |count: usize, limit: u32| limit == 0 || count < limit as usize;
    let (mut delays, mut ends) = (vec![0; starts.len()], vec![None; starts.len()]);
    let (mut waiting, mut running): (Vec<usize>, Vec<usize>) = ((0..starts.len()).collect(), Vec::new());
    let mut times: BTreeSet<_> = starts.iter().map(|start| start.ready_ms).collect();
    while let Some(now) = times.pop_first() {
        let has_ended = |end: Option<u64>| end.is_some_and(|end| end <= now);
        running.retain(|index| !has_ended(ends[*index]));
        let mut used = vec![0; slots.len()];
        running.iter().for_each(|index| used[starts[*index].machine] += 1);

        waiting.retain(|&index| {
            let start = &starts[index];
            let begins = start.ready_ms <= now
                && is_below(running.len(), limit)
                && is_below(used[start.machine], slots[start.machine])
                && start.after.iter().all(|other| has_ended(ends[*other]));
            if begins {
                let end = now.saturating_add(start.takes_ms);
                (delays[index], ends[index]) = (now - start.ready_ms, Some(end));
                used[start.machine] += 1;
                running.push(index);
                times.insert(end);
            }
            !begins
        });
    }
    delays
}
