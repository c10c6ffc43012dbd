//! `leaseward lease`: inspects, acquires, renews, releases and revokes leases.

mod history;
mod local;
mod watch;

use leaseward_http::model::{
    AcquireLease, Duration, KeepAlive, Lease, LeaseList, Renew, RenewOne, Renewed, RenewedOne, Revoke, StatusReport,
    StringU64,
};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::args::LeaseCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, column, field, note, wide};
use crate::session::{Session, current_host};

fn columns() -> Vec<Column> {
    vec![
        column("LEASE", |lease| field(lease, "name")),
        column("HOLDER", |lease| field(lease, "holder")),
        column("TOKEN", |lease| field(lease, "token")),
        column("TTL", |lease| field(lease, "ttl")),
        column("LEFT", |lease| field(lease, "remaining")),
        column("HELD SINCE", |lease| field(lease, "held_since")),
        column("WAITING", |lease| lease["waiting"].as_array().map_or(0, Vec::len).to_string()),
        wide("STATE", |lease| field(lease, "state")),
        wide("SESSION", |lease| field(lease, "session")),
        wide("META", |lease| field(lease, "meta")),
    ]
}

fn bad(subject: &str, error: impl std::fmt::Display) -> Diagnostic {
    Diagnostic::new(Code::BadValue, format!("{subject}: {error}"))
}

/// Returns the route of a lease's events. It also matches longer names.
fn events_route(name: &str) -> Result<Route, Diagnostic> {
    Route::lease(name)?;
    if let Some(timer) = name.strip_prefix("timer/") {
        note!("the runs of a timer are not in the event history: see `leaseward timer history {timer}`");
    }
    Ok(Route::from("/v1/events").with("kinds", "lease").with("prefix", name))
}

pub(crate) async fn run(session: &Session, command: LeaseCommand) -> Result<(), Diagnostic> {
    let api = &session.api;
    match command {
        LeaseCommand::Ls { prefix } => {
            let route = Route::from("/v1/leases").with("prefix", prefix.unwrap_or_default());
            session
                .show(|| async {
                    let leases: LeaseList = api.list(&route).await?;
                    printer::list(&session.output, &leases, &columns())
                })
                .await
        }
        LeaseCommand::Watch { name } => watch::run(session, &name).await,
        LeaseCommand::History { name } => session.show(|| history::show(session, &name)).await,
        LeaseCommand::Get { name, local: true, config } => {
            let machine = local::machine_name(config)?;
            session
                .show(|| async {
                    printer::object(&session.output, &local::held_by(api, &name, &machine).await?, &columns())
                })
                .await
        }
        LeaseCommand::Get { name, .. } => {
            session
                .show(|| async {
                    let lease: Lease = api.get(Route::lease(&name)?).await?;
                    printer::object(&session.output, &lease, &columns())
                })
                .await
        }
        LeaseCommand::Acquire { name, holder, ttl, wait } => {
            let holder = holder.unwrap_or_else(|| format!("cli on {} (pid {})", current_host(), std::process::id()));
            let wait: Option<Duration> =
                wait.map(|wait| wait.parse()).transpose().map_err(|error| bad("--wait", error))?;
            let ttl = Some(ttl.parse().map_err(|error| bad("--ttl", error))?);
            let request = AcquireLease { holder, ttl, wait, ..AcquireLease::default() };

            let wait: std::time::Duration = wait.unwrap_or_default().into();
            let acquired =
                api.clone().extend_timeout(wait).call(Method::PUT, Route::lease(&name)?, Some(&request)).await;
            let lease: Lease = acquired.map_err(|error| match error.code == Code::LeaseHeld && !wait.is_zero() {
                true => error.map_message(|message| format!("timed out waiting for lease {name}: {message}")),
                false => error,
            })?;
            printer::object(&session.output, &lease, &columns())
        }
        LeaseCommand::Renew { target: name, token: Some(token) } => {
            let lease: Lease = api
                .call(Method::POST, "/v1/leases:keepalive", Some(&KeepAlive { name, token: StringU64(token) }))
                .await?;
            printer::object(&session.output, &lease, &columns())
        }
        LeaseCommand::Renew { target, token: None } => {
            let id: u64 = target
                .parse()
                .map_err(|_| bad(&target, "not a session ID").hint("--token TOKEN      renew a lease by its name"))?;

            // A session's ID is the revision that opened it. One that never held a lease has lost nothing.
            let has_lost_all = |renewal: &RenewedOne| {
                renewal.leases.as_ref().is_some_and(Vec::is_empty)
                    && renewal.leases_revision.is_some_and(|changed| changed.0 > id)
            };

            let request = Renew { sessions: vec![RenewOne { session: StringU64(id), known: StringU64(0) }] };
            let renewed: Renewed = api.call(Method::POST, "/v1/leases:renew", Some(&request)).await?;
            match renewed.sessions.first() {
                Some(renewal) if has_lost_all(renewal) => Err(Diagnostic::new(
                    Code::StaleToken,
                    format!("session {id} no longer holds a lease: it was revoked or released"),
                )
                .hint("stop the work that the lease protected")),
                Some(renewal) if renewal.alive => printer::object(
                    &session.output,
                    renewal,
                    &[
                        column("SESSION", |renewal| field(renewal, "session")),
                        column("ALIVE", |renewal| field(renewal, "alive")),
                    ],
                ),
                _ => Err(Diagnostic::new(Code::SessionEnded, format!("session {id} has expired or was closed"))),
            }
        }
        LeaseCommand::Release { name, token } => {
            let _: Value = api.call(Method::DELETE, Route::lease(&name)?.with("token", token), None::<&()>).await?;
            note!("✓ {name} released");
            Ok(())
        }
        LeaseCommand::Resume => {
            let status: StatusReport = api.get("/v1/cluster").await?;
            if status.restore_wait.is_none() && status.status.leader.is_some() {
                note!("✓ leases are granted already: no restore is being waited out");
                return Ok(());
            }

            session
                .confirm("If a program still holds a lease from before the restore, this gives it a second holder.")?;
            let _: Value = api.call(Method::POST, "/v1/leases:resume", None::<&()>).await?;
            note!("✓ leases are granted again");
            Ok(())
        }
        LeaseCommand::Revoke { name } => {
            session.confirm(&format!("This revokes lease {name} from its holder."))?;
            let request = Revoke { name: name.clone(), token: None };
            let _: Value = api.call(Method::POST, "/v1/leases:revoke", Some(&request)).await?;
            note!("✓ {name} revoked");
            Ok(())
        }
    }
}
