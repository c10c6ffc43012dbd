//! `leaseward wait`: blocks a script until a condition is met.
//!
//! Invariants: a wait never succeeds for a version that was rolled back, and a condition that can no longer be met
//! fails immediately.

use leaseward_http::limits::STABLE_FOR;
use leaseward_http::model::{
    ClusterStatus, Health, Lease, LeaseState, Server, ServerPhase, Service, ServicePhase, Timer,
};
use leaseward_state::Code;

use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::config::synced;
use crate::output::diagnostic::Diagnostic;
use crate::server::operation;
use crate::session::Session;

/// What a wait is for.
pub(crate) enum Condition<'a> {
    Operation(u64),
    Synced { name: &'a str, version: Option<u64> },
    State { route: Route, object: &'a str, kind: &'a str, state: &'a str },
}

pub(crate) fn parse(condition: &str) -> Result<Condition<'_>, Diagnostic> {
    if let Some(id) = condition.strip_prefix("op/") {
        let id = id.parse().map_err(|_| {
            Diagnostic::new(Code::BadValue, format!("`{condition}` is not an operation"))
                .hint("use an operation ID as printed by --no-wait, such as op/57")
        })?;
        return Ok(Condition::Operation(id));
    }

    let bad = || {
        Diagnostic::new(Code::BadValue, format!("`{condition}` is not a condition")).hint(
            "server/NAME=running, config/SET=synced[@VERSION], lease/NAME=free, lease/NAME=held, \
             service/NAME=active, timer/NAME=scheduled, cluster=healthy, op/ID",
        )
    };
    let (object, state) = condition.split_once('=').ok_or_else(bad)?;
    let (kind, name) = object.split_once('/').unwrap_or((object, ""));
    if kind == "config" {
        let version = synced::parse_condition(state).ok_or_else(bad)?;
        return Ok(Condition::Synced { name, version });
    }

    let is_phase = || serde_json::from_value::<ServerPhase>(state.into()).is_ok();
    let route = match (kind, state) {
        ("server", _) if is_phase() => Route::server(name)?,
        ("service", _) if serde_json::from_value::<ServicePhase>(state.into()).is_ok() => Route::service(name)?,
        ("timer", "scheduled" | "running" | "stopping" | "retrying" | "waiting" | "paused") => Route::timer(name)?,
        ("lease", "free" | "held") => Route::lease(name)?,
        ("cluster", "healthy") => Route::from("/v1/cluster"),
        _ => return Err(bad()),
    };
    Ok(Condition::State { route, object, kind, state })
}

pub(crate) async fn run(session: &Session, condition: &str) -> Result<(), Diagnostic> {
    let (route, object, kind, state) = match parse(condition)? {
        Condition::Operation(id) => return operation::follow(session, id, STABLE_FOR).await,
        Condition::Synced { name, version } => {
            return match session.until(condition, || synced::is_synced(session, name, version)).await {
                Err(timeout) if timeout.code == Code::TimedOut => {
                    Err(synced::with_reason(session, name, timeout).await)
                }
                done => done,
            };
        }
        Condition::State { route, object, kind, state } => (route, object, kind, state),
    };
    match session.until(condition, || is_in_state(session, &route, kind, state)).await {
        Err(timeout) if matches!(kind, "service" | "timer") && timeout.code == Code::TimedOut => {
            Err(timeout.hint(format!("leaseward explain {object}      show its state and the cause")))
        }
        Err(timeout) if kind == "cluster" && timeout.code == Code::TimedOut => {
            let Ok(status) = session.api.get::<ClusterStatus>(route).await else { return Err(timeout) };
            let warnings = status.warnings.iter().filter(|warning| !status.sentence.contains(warning.as_str()));
            let reason: Vec<_> = std::iter::once(&status.sentence).chain(warnings).map(String::as_str).collect();
            Err(timeout.cause(reason.join("; ")))
        }
        done => done,
    }
}

async fn is_in_state(session: &Session, route: &Route, kind: &str, state: &str) -> Result<bool, Diagnostic> {
    let api = &session.api;
    match kind {
        "server" => {
            let Some(server) = not_found_as_none(api.get::<Server>(route).await)? else { return Ok(false) };
            if server.phase == ServerPhase::Failed && !server.retrying && state != server.phase.as_str() {
                // A server that was given up stays failed until an operator starts it.
                return Err(
                    Diagnostic::new(Code::ServerFailed, format!("{} failed: {}", server.name, server.status)).exit(1)
                );
            }
            Ok(server.phase.as_str() == state && !server.suspended)
        }
        "service" => {
            let service = not_found_as_none(api.get::<Service>(route).await)?;
            Ok(service.is_some_and(|service| serde_json::json!(service.phase) == state))
        }
        "timer" => Ok(not_found_as_none(api.get::<Timer>(route).await)?.is_some_and(|timer| timer.state == state)),
        "lease" => {
            let lease = not_found_as_none(api.get::<Lease>(route).await)?;
            // During its lock delay, a lease is neither held nor free.
            Ok(if state == "held" {
                lease.is_some_and(|lease| lease.state == LeaseState::Held)
            } else {
                lease.is_none()
            })
        }
        _ => Ok(api.get::<ClusterStatus>(route).await?.health == Health::Ok),
    }
}
