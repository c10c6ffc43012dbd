//! `leaseward status`: prints a summary of cluster health.

use std::time::Duration;

use leaseward_http::model::{ClusterProblem, Health, Leasing, Node, StatusReport};

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line};
use crate::session::Session;

/// Shows the cluster. Exits with 1 if it is degraded, with 6 if it is down.
pub(crate) async fn run(session: &Session) -> Result<u8, Diagnostic> {
    let exit_code = std::cell::Cell::new(0);
    session
        .show(|| async {
            let report: StatusReport = session.api.get("/v1/cluster").await?;
            exit_code.set(match report.status.health {
                Health::Ok => 0,
                Health::Degraded => 1,
                Health::Down => 6,
            });
            match session.output {
                Output::Table | Output::Wide => print_report(session, &report),
                _ => printer::object(&session.output, &report, &[column("HEALTH", |status| field(status, "health"))]),
            }
        })
        .await?;
    Ok(exit_code.get())
}

fn print_report(session: &Session, report: &StatusReport) -> Result<(), Diagnostic> {
    let status = &report.status;
    let symbol = match status.health {
        Health::Ok => "●",
        Health::Degraded => "◐",
        Health::Down => "✖",
    };
    let leader = status.leader.as_deref().unwrap_or("none");
    line(&format!("{symbol} {}            leader {leader} · term {}", status.sentence, status.term));
    if session.global.output_flags.quiet {
        problems(report);
        return Ok(());
    }

    line("");
    let with_stats = |node: &Node| {
        let mut row = serde_json::json!(node);
        row["stats"] = serde_json::json!(report.node_stats.get(&node.name));
        row
    };
    let nodes: Vec<_> = status.voters.iter().chain(&status.learners).map(with_stats).collect();
    let mut columns = super::node::columns();
    columns.push(column("CLOCK OFFSET", |row| {
        row["stats"]["clock_offset_ms"].as_i64().map_or_else(|| "-".into(), |ms| format!("{ms:+}ms"))
    }));
    columns.push(column("FSYNC P99", |row| {
        row["stats"]["fsync_p99_ms"].as_f64().map_or_else(|| "-".into(), |ms| format!("{ms:.1}ms"))
    }));
    printer::list(&session.output, &serde_json::json!({ "items": nodes }), &columns)?;

    line("");
    let counts = |map: &std::collections::BTreeMap<String, u64>| {
        let parts: Vec<_> = map.iter().map(|(state, count)| format!("{count} {state}")).collect();
        if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
    };
    line(&format!(
        "leases {}   servers {}   machines {}   config {}, {}/{} in sync",
        counts(&status.leases),
        counts(&status.servers),
        counts(&status.machines),
        leaseward_state::text::counted(status.sets, "set"),
        status.in_sync.of,
        status.in_sync.all
    ));

    if let Some(level) = report.feature_level.filter(|_| session.output == Output::Wide) {
        line(&format!("feature level {level}"));
    }
    if let Some(Leasing { database: Some(url), schema: Some(schema), survived_outage_ms, .. }) = &report.leasing {
        line(&format!("leasing {url}   schema {schema}"));
        if let Some(outage) = survived_outage_ms.map(Duration::from_millis).filter(|outage| !outage.is_zero()) {
            line(&format!("servers survive a database outage of {outage:?}"));
        }
    }
    problems(report);
    Ok(())
}

fn problems(report: &StatusReport) {
    for ClusterProblem { severity, since, text, next, .. } in &report.problems {
        line(&format!("{} {text}", if severity == "critical" { "✖" } else { "⚠" }));
        if severity != "info" {
            line(&format!("  {severity} since {since}; next: {next}"));
        }
    }
}
