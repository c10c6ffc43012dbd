//! Appends the cluster's administrative writes to `audit.log` in a node's data directory, one JSON object per line.
//!
//! Invariants:
//! - The saved position never passes a line that is not durable. After a crash, a line may appear twice.
//! - Records that the state dropped while this node was away are reported in a `missed` line.
//! - The file is opened for each write, so it can be rotated by renaming. Otherwise the node rotates it by size.

use std::fs::{
    File, {self},
};
use std::io::{
    Write, {self},
};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use leaseward_os::spawn_blocking;
use leaseward_raft::Published;
use leaseward_state::Revision;
use leaseward_state::audit::AuditRecord;
use leaseward_state::text::escape_json;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::limits::AUDIT_WRITE_INTERVAL;

/// The size at which the log is rotated.
const BYTES_MAX: u64 = 16 << 20;

/// The rotated files that are kept: `audit.log.1` is the newest.
const ROTATED_KEPT: u32 = 4;

const POSITION: &str = "audit.position";

/// The revision and the number of the last record written.
type Position = (Revision, u64);

/// Runs until the node stops.
pub(super) async fn run(mut published: watch::Receiver<Published>, dir: PathBuf) {
    let saved = tokio::fs::read(dir.join(POSITION)).await.unwrap_or_default();
    let (mut position, mut warned): (Position, _) = (serde_json::from_slice(&saved).unwrap_or_default(), false);
    loop {
        let (last_revision, last_number) = position;
        let records: Vec<_> = published.borrow_and_update().state.audit_after(last_revision).cloned().collect();
        if let Some(last) = records.last() {
            let dir = dir.clone();
            let text = lines(&records, last_number);
            let next = (last.revision, last.number);
            match spawn_blocking(move || append(&dir, &text, next)).await {
                Ok(Ok(())) => (position, warned) = (next, false),
                Ok(Err(error)) if !warned => {
                    warned = true;
                    warn!(%error, "cannot write the audit log; retrying");
                }
                _ => {}
            }
        } else if published.changed().await.is_err() {
            return;
        }
        sleep(AUDIT_WRITE_INTERVAL).await;
    }
}

fn lines(records: &[AuditRecord], mut written: u64) -> String {
    let mut lines = Vec::new();
    for record in records {
        // The state drops the records of keys first, so a gap can be anywhere.
        let missed = record.number.saturating_sub(written.saturating_add(1));
        lines.extend((missed > 0).then(|| json!({ "missed": missed })));
        written = record.number;

        let at = jiff::Timestamp::from_millisecond(record.at.0 as i64).unwrap_or_default().to_string();
        lines.extend(record.actions.iter().map(|done| {
            json!({
                "at": at, "revision": record.revision.0, "principal": record.principal.to_string(),
                "action": done.action, "object": done.object,
            })
        }));
    }
    lines.iter().map(|line| format!("{}\n", escape_json(&line.to_string(), false))).collect()
}

fn rotate_if_large(dir: &Path) -> io::Result<()> {
    let name = |age| dir.join(if age == 0 { "audit.log".to_owned() } else { format!("audit.log.{age}") });
    if fs::metadata(name(0)).is_ok_and(|log| log.len() >= BYTES_MAX) {
        for age in (0..ROTATED_KEPT).rev().filter(|age| name(*age).exists()) {
            fs::rename(name(age), name(age + 1))?;
        }
    }
    Ok(())
}

fn append(dir: &Path, text: &str, position: Position) -> io::Result<()> {
    rotate_if_large(dir)?;
    let mut file = File::options().read(true).append(true).create(true).mode(0o600).open(dir.join("audit.log"))?;
    let mut last = *b"\n";
    match file.metadata()?.len() {
        0 => File::open(dir)?.sync_all()?,
        size => file.read_exact_at(&mut last, size - 1)?,
    }
    // A full disk or a crash may have cut the last line short.
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_data()?;
    fs::write(dir.join(POSITION), json!(position).to_string())
}

#[cfg(test)]
mod tests {
    use leaseward_state::UnixMillis;
    use leaseward_state::audit::{Action, Principal};

    use super::*;

    #[test]
    fn a_large_log_is_rotated_and_the_oldest_file_dropped() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0..7 {
            append(dir.path(), &format!("{round}\n"), (Revision(round), round)).unwrap();
            File::options().write(true).open(dir.path().join("audit.log")).unwrap().set_len(BYTES_MAX).unwrap();
        }
        let first = |suffix| Some(fs::read(dir.path().join(format!("audit.log{suffix}"))).ok()?[0]);
        assert_eq!(["", ".1", ".4", ".5"].map(first), [Some(b'6'), Some(b'5'), Some(b'2'), None]);
    }

    #[test]
    fn a_gap_is_reported_and_a_torn_line_does_not_damage_the_next() {
        let actions = vec![Action { action: "stop".into(), object: "server/a\nb".into() }];
        let principal = Principal::Anonymous("10.0.0.9".into());
        let records = [AuditRecord { number: 5, revision: Revision(9), at: UnixMillis(0), principal, actions }];
        assert_eq!(lines(&records, 4).lines().count(), 1);
        assert_eq!(lines(&records, u64::MAX).lines().count(), 1, "a corrupt position must not overflow");

        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit.log"), "{\"torn").unwrap();
        append(dir.path(), &lines(&records, 1), (Revision(9), 5)).unwrap();
        let text = fs::read_to_string(dir.path().join("audit.log")).unwrap();
        let parsed: Vec<serde_json::Value> = text.lines().skip(1).map(|line| line.parse().unwrap()).collect();
        assert_eq!((&parsed[0]["missed"], &parsed[1]["principal"]), (&json!(3), &json!("anonymous:10.0.0.9")));
    }
}
