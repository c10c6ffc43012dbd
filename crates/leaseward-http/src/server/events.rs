//! Describes the events of servers.

use leaseward_state::event::RecordedEvent;
use leaseward_state::server::{Cause, FenceProof, Readiness};
use leaseward_state::{Event, State};
use serde_json::{Value, json};

use super::view;
use crate::model::Time;

pub(crate) fn describe(event: &Event) -> (String, Value) {
    match event {
        Event::ServerDefined { server, version } => {
            (format!("{server} v{version} defined"), json!({ "event": "defined", "version": version }))
        }
        Event::ServerRemoved { server } => (format!("{server} removed"), json!({ "event": "removed" })),
        Event::ServerWanted { server, wanted } => {
            let wanted = format!("{wanted:?}").to_lowercase();
            (format!("{server} desired state set to {wanted}"), json!({ "event": "wanted", "wanted": wanted }))
        }
        Event::ServerAssigned { server, machine, token, cause, fence } => {
            let cause = cause_name(*cause);
            (
                format!("{server} assigned to {machine}, token {token} ({})", cause.replace('_', " ")),
                json!({
                    "event": "assigned", "machine": machine.as_str(), "token": token.to_string(), "cause": cause,
                    "fence": fence.as_ref().map(proof),
                }),
            )
        }
        Event::ServerReported { server, machine, token, status } => {
            let (status_text, pid) = view::status(status);
            (
                format!("{server} on {machine}: {status_text}"),
                json!({
                    "event": "reported", "machine": machine.as_str(), "token": token.to_string(), "status": status_text,
                    "pid": pid,
                }),
            )
        }
        Event::ServerExpired { server, machine, token, silent_ms } => (
            format!("{server}: lease expired on {machine}, token {token}"),
            json!({
                "event": "expired", "machine": machine.as_str(), "token": token.to_string(), "silent_ms": silent_ms,
            }),
        ),
        Event::ServerFenced { server, token, proof: fence_proof } => (
            format!("{server}: instance with token {token} fenced: {}", proof(fence_proof)),
            json!({ "event": "fenced", "token": token.to_string(), "proof": proof(fence_proof) }),
        ),
        Event::ServerStopped { server, machine, token, why } => (
            format!("{server} stopped on {machine}: {why}"),
            json!({ "event": "stopped", "machine": machine.as_str(), "token": token.to_string(), "why": why }),
        ),
        Event::ServerMoving { server, to, cause } => {
            let text = match cause {
                Cause::Restarted => format!("{server} is being restarted on {to}"),
                Cause::Drained => format!("{server} is moving to {to} because its machine is draining"),
                Cause::NetworkLost => format!("{server} is moving to {to} because its machine lost a service network"),
                Cause::Grouped => format!("{server} is moving to {to} with its group"),
                Cause::Dependency => format!("{server} is stopping until what it depends on runs again"),
                Cause::RolledBack => format!("{server} is returning to {to} because its move failed"),
                Cause::FailedBack => format!("{server} is failing back to {to}"),
                _ => format!("{server} is moving to {to}"),
            };
            (text, json!({ "event": "moving", "to": to.as_str(), "cause": cause_name(*cause) }))
        }
        Event::ServerPaused { server, pause: None } => {
            (format!("{server} resumed"), json!({ "event": "paused", "reason": null }))
        }
        Event::ServerPaused { server, pause: Some(pause) } => {
            let until = pause.until.map(Time::from);
            let end = until.map_or_else(String::new, |until| format!(", until {until}"));
            (
                format!("{server} paused: {}{end}", pause.why),
                json!({ "event": "paused", "reason": pause.why, "until": until }),
            )
        }
        Event::ServerPrepared { server, machine, readiness } => {
            let text = match readiness {
                Readiness::Preparing => format!("{machine} is preparing as failover target for {server}"),
                Readiness::Ready => format!("{machine} is ready to take over {server}"),
                Readiness::Lacking(missing) => format!("{machine} cannot take over {server}: {missing}"),
            };
            let (label, lacking) = view::readiness(readiness);
            let machine = machine.as_str();
            (text, json!({ "event": "prepared", "machine": machine, "readiness": label, "lacking": lacking }))
        }
        Event::ServerFailed { server, why } => {
            (format!("{server} has failed: {why}"), json!({ "event": "failed", "why": why }))
        }
        _ => Default::default(),
    }
}

/// Returns the cause and the text of an event in which the leader displaced a server or revised its placement.
pub(crate) fn planned_move(state: &State, recorded: &RecordedEvent) -> Option<(&'static str, String)> {
    let Event::ServerMoving { server, to, .. } = &recorded.event else { return None };
    let planned = state.planned_move(server, recorded.revision)?;
    Some(match &planned.room_for {
        Some((other, _)) if planned.stops => ("preempted", format!("{server} is stopping to make room for {other}")),
        Some((other, _)) => ("displaced", format!("{server} is moving to {to} to make room for {other}")),
        None if planned.is_preferred => {
            ("preferred", format!("{server} is moving to {to}, where its preference check passes"))
        }
        None => ("misplaced", format!("{server} is moving to {to} to satisfy candidates, labels or anti-affinity")),
    })
}

/// Returns why a server was placed or is moved, as a one-word name.
pub(crate) fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Started => "started",
        Cause::MachineLost => "machine_lost",
        Cause::MachineRestarted => "machine_restarted",
        Cause::Crashed => "crashed",
        Cause::Moved => "moved",
        Cause::Restarted => "restarted",
        Cause::Drained => "drained",
        Cause::FailedBack => "failed_back",
        Cause::RolledBack => "rolled_back",
        Cause::NetworkLost => "network_lost",
        Cause::Grouped => "grouped",
        Cause::Dependency => "dependency",
    }
}

/// Describes the proof that an instance is dead.
pub(crate) fn proof(proof: &FenceProof) -> String {
    match proof {
        FenceProof::Certificate(certificate) => format!("certificate: {}", certificate.exit),
        FenceProof::Rebooted => "its machine rebooted".into(),
        FenceProof::Swept => "the agent on its machine found no leftover process".into(),
        FenceProof::Grace(ms) => format!("grace period of {ms} ms elapsed"),
        FenceProof::Hook(node) => format!("its fence hook on {node} succeeded"),
        FenceProof::Operator(operator) => format!("confirmed dead by {operator}"),
    }
}
