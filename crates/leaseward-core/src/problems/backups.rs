//! Finds the problems of scheduled backups, from what each node reports.
//!
//! The age is judged here, so a node whose backup directory hangs is still reported.

use leaseward_state::machine::BackupReport;
use leaseward_state::notify::Problem;

use super::kinds;
use super::text::duration_text;
use crate::survey::Survey;

const LIST_BACKUPS: &str = "leaseward backup ls";

/// A backup may be late by half its interval, but at least by this. A node that has just started gets as long.
const LATE_MS_MIN: u64 = 120_000;

pub(super) fn find(survey: &Survey, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in survey.nodes.iter().filter(|node| node.response.is_up) {
        let Some(report) = &node.response.health.backups else { continue };
        let node_now_ms = now_ms.saturating_add_signed(node.response.ahead_ms.unwrap_or(0));
        problems.extend(report_problems(&node.info.name, report, node_now_ms));
    }
    problems
}

fn report_problems(name: &str, report: &BackupReport, now_ms: u64) -> Vec<Problem> {
    let Some(every_ms) = report.every_ms else { return Vec::new() };
    let age_ms = report.files.first().filter(|file| file.at.0 > 0).map(|file| now_ms.saturating_sub(file.at.0));
    let is_late = age_ms.is_none_or(|age| age > every_ms.saturating_add((every_ms / 2).max(LATE_MS_MIN)));
    let has_tried = report.failure.is_some() || now_ms.saturating_sub(report.since.0) > LATE_MS_MIN;

    let mut problems = Vec::new();
    if is_late && has_tried {
        let description = age_ms.map_or_else(
            || format!("node {name} has no backup"),
            |age| format!("the newest backup of node {name} is {} old", duration_text(age)),
        );
        let reason =
            report.failure.clone().unwrap_or_else(|| "a backup needs a leader, and a directory that responds".into());
        problems.push(kinds::BACKUP_MISSING.of("node", name, format!("{description}: {reason}")));
    } else if let Some(reason) = &report.failure {
        problems.push(kinds::BACKUP_FAILED.of(
            "node",
            name,
            format!("the last backup of node {name} failed: {reason}"),
        ));
    }
    if let Some(reason) = &report.copy_failure {
        let text = format!("node {name} cannot copy its backups with `backup.copy`: {}", reason.public());
        problems.push(kinds::BACKUP_NOT_COPIED.of("node", name, text));
    }
    problems.into_iter().map(|problem| problem.then(LIST_BACKUPS)).collect()
}

#[cfg(test)]
mod tests {
    use leaseward_state::UnixMillis;
    use leaseward_state::machine::BackupFile;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn kinds_at(report: &BackupReport, now_ms: u64) -> Vec<String> {
        report_problems("m1", report, now_ms).into_iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn missing_or_old_backup_is_a_problem_once_the_node_has_had_time() {
        let mut report = BackupReport { every_ms: Some(12 * HOUR_MS), ..BackupReport::default() };
        assert!(kinds_at(&report, 60_000).is_empty());
        assert_eq!(kinds_at(&report, 180_000), ["backup_missing"]);

        report.files.push(BackupFile { at: UnixMillis(HOUR_MS), ..BackupFile::default() });
        assert!(kinds_at(&report, 18 * HOUR_MS).is_empty());
        assert_eq!(kinds_at(&report, 20 * HOUR_MS), ["backup_missing"]);

        (report.failure, report.copy_failure) = (Some("full".into()), Some("exit 1".into()));
        assert_eq!(kinds_at(&report, 13 * HOUR_MS), ["backup_failed", "backup_not_copied"]);
        assert!(kinds_at(&BackupReport { every_ms: None, ..report }, 20 * HOUR_MS).is_empty());
    }
}
