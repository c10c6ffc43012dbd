//! Checks a node's leasing database. It only reads, and needs no running agent.

use std::path::Path;

use leaseward_core::internal::outage;
use leaseward_machine::doctor::checkup::{Finding, State, bad, ok};
use leaseward_raft::LeasingStatus;

use crate::settings::Settings;

/// Returns no findings for a member, or with Raft. `config` is the file that the settings are from.
pub(super) async fn check(settings: &Settings, config: &Path) -> Vec<Finding> {
    let database = match settings.database() {
        Ok(Some(database)) => database,
        Ok(None) => return Vec::new(),
        Err(error) => return vec![bad("database", State::Failed, error.message(), "correct the [leasing] settings")],
    };
    let status =
        LeasingStatus::probe_for_ttl(&database, &settings.replica().0, Some(settings.timing.lease_ttl.0)).await;
    let mut findings = vec![match status.problem {
        Some((code, reason)) => bad("database", State::Failed, reason, &format!("leaseward explain {code}")),
        None => ok("database", format!("{database}, schema {}", database.schema_name())),
    }];
    let risk = |warning| bad("database setup", State::Warning, warning, "correct the database's settings or [leasing]");
    findings.extend(status.warnings.into_iter().map(risk));
    if let Some(path) = settings.leasing.exposed_file(&database, config) {
        let fact = format!("every user can read {}", path.display());
        findings.push(bad("database password", State::Warning, fact, "set the file's mode to 600"));
    }
    if let Some(resumes_within) = status.resumes_within.filter(|_| settings.is_machine()) {
        let survived = outage::survived(settings.timing.lease_ttl.0, false, resumes_within);
        findings.push(if survived.is_zero() {
            bad("database outage", State::Warning, "any outage can stop the servers here", "raise timing.lease_ttl")
        } else {
            ok("database outage", format!("the servers here survive {survived:?}"))
        });
    }
    findings
}
