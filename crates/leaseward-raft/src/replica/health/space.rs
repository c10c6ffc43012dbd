//! Decides what a node may still do with its free disk space.
//!
//! The log shrinks only after a snapshot, and the old snapshot is deleted only after the new one is complete. So a node
//! must always have room for one more snapshot. As its space runs out, it takes these steps in order:
//!
//! 1. It deletes what it can rebuild, and takes snapshots early.
//! 2. It reports a problem.
//! 3. It refuses writes that store keys, while a snapshot still fits.
//! 4. Inside the log's reserve, it accepts only commands that free space or keep servers running.
//! 5. In the second half of that reserve, it accepts nothing.

use leaseward_state::Failure;
use leaseward_state::command::is_key_traffic;
use leaseward_state::kv::{ImportStep, KvCommand, Op, Txn};
use leaseward_state::{Code, Command};

use crate::consensus::proposer::has_priority;
use crate::limits::STORE_KEY_BYTES_MAX;

/// The most that a state store and its copy take, with their dead space.
const STORE_BYTES_MAX: u64 = 8 * STORE_KEY_BYTES_MAX;

/// A node's disk at one moment. All sizes are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Space {
    /// Includes a partly written snapshot, because `next_snapshot` counts it too.
    pub(crate) free: u64,
    /// The free space that is kept for the log.
    pub(crate) reserve: u64,
    /// The size of the newest snapshot.
    pub(crate) snapshot: u64,
    /// The size of the log after that snapshot.
    pub(crate) behind: u64,
    /// The size of a snapshot of the current state, or an upper bound. Zero with database leasing.
    pub(crate) next_snapshot: u64,
}

impl Space {
    /// Returns whether so many bytes can be written outside the reserve.
    pub(crate) fn has_room_for(self, bytes: u64) -> bool {
        self.free >= bytes.saturating_add(self.reserve)
    }

    /// Returns whether the node must delete what it can rebuild.
    pub(crate) fn is_tight(self) -> bool {
        !self.has_room_for(self.next_snapshot + self.margin())
    }

    /// Returns whether a new state store would not make it tight again.
    pub(crate) fn has_room_for_store(self) -> bool {
        self.has_room_for(self.next_snapshot + self.margin() + STORE_BYTES_MAX)
    }

    /// Returns whether more keys could leave no room for a snapshot. The slack is for the writes between two checks.
    pub(crate) fn is_short(self) -> bool {
        !self.has_room_for(self.next_snapshot + self.reserve / 4)
    }

    fn margin(self) -> u64 {
        (self.next_snapshot / 2).max(self.reserve)
    }

    /// Returns whether to take a snapshot. A large state waits for more than `min_bytes` of log, because writing it must
    /// not cost more than the log. With little space it comes early, and also when it is much smaller than the last.
    pub(crate) fn is_snapshot_due(self, min_bytes: u64) -> bool {
        let due = min_bytes.max(self.snapshot / 2);
        let freed = (self.snapshot + self.behind).saturating_sub(self.next_snapshot);
        let fits = self.free >= self.next_snapshot + self.reserve / 4;
        let is_early = !self.has_room_for(self.next_snapshot + due.saturating_sub(self.behind).min(self.reserve));
        fits && (self.behind > due || is_early && freed > min_bytes / 2)
    }

    /// Describes the disk, if the node refuses keys or soon will.
    pub(crate) fn warning(self) -> Option<String> {
        // As it will be after the next snapshot, so that the problem does not come and go with each one.
        let settled = self.free.saturating_add(self.snapshot + self.behind).saturating_sub(self.next_snapshot);
        let consequence = match self.is_short() {
            true => "it refuses to store keys",
            false if Self { free: settled, ..self }.is_tight() => "it will soon refuse writes",
            false => return None,
        };
        let [free, snapshot, reserve] = [self.free, self.next_snapshot, self.reserve].map(|bytes| bytes >> 20);
        Some(format!(
            "{free} MiB are free, a snapshot needs {snapshot} MiB and the log {reserve} MiB, so {consequence}"
        ))
    }

    /// Checks that the leader has the space for a command.
    pub(crate) fn admit(self, command: &Command) -> Result<(), Failure> {
        let reason = if !self.has_room_for(0) && (self.free < self.reserve / 2 || !is_essential(command)) {
            "the leader's disk is nearly full"
        } else if self.is_short() && is_key_traffic(command) && stores_keys(command) {
            "the leader's disk has no room for more keys and their snapshot: delete keys, or free disk space"
        } else {
            return Ok(());
        };
        Err(Failure::coded(Code::DiskFull, reason))
    }
}

/// Returns a command without its caller.
pub(crate) fn unwrapped(command: &Command) -> &Command {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            unwrapped(command)
        }
        _ => command,
    }
}

/// Returns whether a command frees space or keeps servers running.
fn is_essential(command: &Command) -> bool {
    let command = unwrapped(command);
    match KvCommand::of(command) {
        Some(KvCommand::Grant { .. }) => false,
        Some(_) => !stores_keys(command),
        None => has_priority(command) || matches!(command, Command::Release { .. } | Command::EndSession { .. }),
    }
}

fn stores_keys(command: &Command) -> bool {
    fn has_put(txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put(_) => true,
            Op::Txn(inner) => has_put(inner),
            Op::Range(_) | Op::Delete(_) => false,
        })
    }
    match KvCommand::of(unwrapped(command)) {
        Some(KvCommand::Txn(txn) | KvCommand::AuditedTxn(txn) | KvCommand::FencedTxn { txn, .. }) => has_put(txn),
        Some(KvCommand::Import { step, .. }) => matches!(step, ImportStep::Keys(_)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::SessionId;
    use leaseward_state::kv::{Delete, Put};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(free: u64, snapshot: u64, behind: u64, next_snapshot: u64) -> Space {
        let [free, snapshot, behind, next_snapshot] = [free, snapshot, behind, next_snapshot].map(|mib| mib * MIB);
        Space { free, reserve: 64 * MIB, snapshot, behind, next_snapshot }
    }

    fn txn(op: Op) -> Command {
        KvCommand::Txn(op.into()).into()
    }

    #[test]
    fn a_large_state_is_written_less_often() {
        for (snapshot, due) in [(0, 16), (20, 16), (200, 100)] {
            assert!(!space(10_000, snapshot, due, snapshot).is_snapshot_due(16 * MIB), "{snapshot}");
            assert!(space(10_000, snapshot, due + 1, snapshot).is_snapshot_due(16 * MIB), "{snapshot}");
        }
    }

    #[test]
    fn snapshot_is_taken_early_on_low_space_but_never_without_space() {
        let is_due = |free, behind, next| space(free, 200, behind, next).is_snapshot_due(16 * MIB);
        assert!(!is_due(324, 40, 200) && is_due(323, 40, 200));
        assert!(!is_due(264, 8, 200), "it would free next to nothing");
        assert!(!is_due(215, 1_000, 200));
        assert!(is_due(50, 0, 30), "the keys were deleted");
    }

    #[test]
    fn a_filling_disk_refuses_keys_first_and_deletes_last() {
        let commands = [
            txn(Op::Txn(Op::Put(Put::default()).into())),
            Command::OpenSession { name: "job".into(), ttl_ms: 1_000 },
            txn(Op::Delete(Delete::default())),
            KvCommand::Compact { revision: 1 }.into(),
            Command::EndSession { session: SessionId(1) },
        ];
        for (free, refused) in [(280, 0), (279, 1), (64, 1), (63, 2), (32, 2), (31, 5)] {
            let admitted = commands.iter().map(|command| space(free, 200, 0, 200).admit(command).is_ok());
            assert!(admitted.eq((0..5).map(|index| index >= refused)), "{free} MiB free");
        }
    }

    /// Whatever the disk's size and the share of rewrites, the node warns first, and a snapshot always fits.
    #[test]
    fn writes_never_leave_a_node_without_room_for_a_snapshot() {
        for (disk, growth) in (200..2_000).step_by(50).flat_map(|disk| [(disk, 1), (disk, 3), (disk, 4)]) {
            let (mut snapshot, mut behind, mut state, mut has_warned) = (0, 0, 0, false);
            loop {
                let now = space(disk - snapshot - behind, snapshot, behind, state);
                assert!(now.free >= now.next_snapshot + now.reserve / 2, "{now:?}");
                if now.is_snapshot_due(16 * MIB) {
                    (snapshot, behind) = (state, 0);
                } else if now.admit(&txn(Op::Put(Put::default()))).is_ok() {
                    has_warned |= now.warning().is_some();
                    (behind, state) = (behind + 4, state + growth);
                } else {
                    assert!(has_warned && state > (disk - 80) * 2 / 5, "{disk} MiB: {now:?}");
                    break;
                }
            }
        }
    }
}
