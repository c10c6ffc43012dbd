//! Finds what will stop the cluster later, although the database works now.

use rustls::pki_types::UnixTime;

use crate::error::DatabaseError;
use crate::head::TIMELINE;
use crate::tables::Tables;

const IS_AURORA: &str = "to_regproc('aurora_version') IS NOT NULL";

/// Backups and logical subscribers cannot be promoted. Every role sees these columns.
const HAS_STANDBY: &str = "current_setting('synchronous_standby_names') <> '' OR EXISTS (
    SELECT FROM pg_stat_replication WHERE application_name NOT IN ('pg_basebackup', 'pg_receivewal')
    AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical'))";

const AURORA: &str = "Amazon Aurora is not supported: Leaseward detects lost commits by PostgreSQL's WAL timeline, \
    and Aurora has its own storage; use standard PostgreSQL";

const SWITCHOVER: &str = "promoting a standby of the database, even in a planned switchover, stops all servers until \
    `leaseward leasing recover`; if replication is strictly synchronous, set leasing.lossless_failover on every node";

/// Returns warnings about the server and the connection. It needs no tables.
///
/// # Errors
/// If the database is unavailable.
pub async fn survey(tables: &mut Tables) -> Result<Vec<String>, DatabaseError> {
    let mut warnings = Vec::new();
    if tables.holds(IS_AURORA).await? {
        warnings.push(AURORA.to_owned());
    }
    if !tables.database.lossless_failover
        && (tables.database.target.has_several_hosts() || tables.holds(HAS_STANDBY).await?)
    {
        warnings.push(SWITCHOVER.to_owned());
    }

    let target = &tables.database.target;
    warnings.extend(target.expiry().and_then(|expiry| expiry.warning(UnixTime::now().as_secs())));
    warnings.extend(target.defaults.iter().filter(|default| !default.applies).map(|default| {
        format!(
            "unlike psql, a node ignores {}; remove it, or set {} in the database URL",
            default.source, default.option
        )
    }));
    Ok(warnings)
}

impl Tables {
    /// A condition that the role may not evaluate counts as false.
    async fn holds(&mut self, condition: &str) -> Result<bool, DatabaseError> {
        match self.query(&format!("SELECT 1 WHERE {condition}"), &[]).await {
            Err(error @ DatabaseError::Unavailable(_)) => Err(error),
            rows => Ok(rows.is_ok_and(|rows| !rows.is_empty())),
        }
    }

    /// Refuses a server that does not show its timeline.
    pub(crate) async fn check_timeline(&mut self) -> Result<(), DatabaseError> {
        let is_aurora = !self.query(&format!("SELECT 1 WHERE {IS_AURORA}"), &[]).await?.is_empty();
        match self.query(&format!("SELECT {TIMELINE}"), &[]).await {
            Err(error) if is_aurora => Err(DatabaseError::Setup(format!("{AURORA} ({error})"))),
            rows => rows.map(drop),
        }
    }
}
