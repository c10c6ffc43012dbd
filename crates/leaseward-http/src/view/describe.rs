//! Renders events as human-readable text and machine-readable data.

use leaseward_state::Failure;
use leaseward_state::event::RecordedEvent;
use leaseward_state::lease::GrantEnd;
use leaseward_state::session::{Owner, SessionEnd};
use leaseward_state::{Event, State};
use serde_json::{Value, json};

use crate::model::{EventRecord, Time};
use crate::{config, server, service, timer, view};

/// Returns an event as the API shows it.
#[must_use]
pub(crate) fn describe(recorded: &RecordedEvent) -> EventRecord {
    let (text, data) = match &recorded.event {
        Event::SessionOpened { .. } | Event::SessionEnded { .. } => describe_session(&recorded.event),
        Event::Timer(name, event) => timer::events::describe(name, *event),
        Event::LeaseGranted { .. } | Event::LeaseEnded { .. } | Event::LeaseQueued { .. } => {
            describe_lease(&recorded.event)
        }
        Event::SetPublished { .. }
        | Event::SetRemoved { .. }
        | Event::SyncReported { .. }
        | Event::SetDefined { .. }
        | Event::SetPinned { .. }
        | Event::RolloutChanged { .. }
        | Event::ProgramReported { .. } => config::events::describe(&recorded.event),
        Event::MachineCordoned { .. }
        | Event::MachineRemoved { .. }
        | Event::MachineConfirmedDead { .. }
        | Event::NetworkChanged { .. }
        | Event::MachineSuspected { .. } => describe_machine(&recorded.event),
        Event::PolicyChanged { version } => {
            (format!("cluster policy updated to v{version}"), json!({ "event": "policy_changed", "version": version }))
        }
        Event::MaxTtlChanged { ttl_ms } => (
            format!("max_ttl set to {}", crate::model::Duration::from_millis(*ttl_ms)),
            json!({ "event": "max_ttl_changed", "ttl_ms": ttl_ms }),
        ),
        Event::LeasesResumed { by_operator } => (
            format!("leases resumed: {}", if *by_operator { "an operator ended the wait" } else { "the wait is over" }),
            json!({ "event": "leases_resumed", "by_operator": by_operator }),
        ),
        Event::VotersChanged { voters, why } => (
            format!("{why}; voters: {}", voters.join(", ")),
            json!({ "event": "voters_changed", "voters": voters, "why": why }),
        ),
        Event::Restored { from, generation } => (
            format!("restored from a backup of revision {from}"),
            json!({ "event": "restored", "from": from.0, "generation": generation.0 }),
        ),
        Event::TokenChanged { token, roles, by } => {
            let roles: Vec<String> = roles.iter().map(ToString::to_string).collect();
            let text = match roles.is_empty() {
                true => format!("access token {token} revoked by {by}"),
                false => format!("access token {token} created by {by} with roles: {}", roles.join(", ")),
            };
            (text, json!({ "event": "token_changed", "token": token.as_str(), "roles": roles, "by": by }))
        }
        Event::FeatureLevelRaised { level } => {
            (format!("feature level raised to {level}"), json!({ "event": "feature_level_raised", "level": level }))
        }
        Event::TlsChanged { text } => (text.clone(), json!({ "event": "tls_changed" })),
        Event::Requested(request) => (
            format!("{} requested for {}", request.action.replace('_', " "), request.object),
            json!({ "event": "requested", "action": request.action, "object": request.object }),
        ),
        Event::MachineLabelled { machine, change } => view::label::event(machine, change),
        Event::Service(event) => service::events::describe(event),
        other => server::events::describe(other),
    };
    let event = EventRecord {
        revision: recorded.revision.into(),
        part: recorded.part,
        at: recorded.at.into(),
        kind: recorded.event.kind().to_owned(),
        subject: recorded.event.subject(),
        text,
        data,
    };
    redacted(event, |failure| failure.without_stored_arguments().to_string())
}

fn redacted(mut event: EventRecord, redact: fn(&Failure) -> String) -> EventRecord {
    fn redact_all(value: &mut Value, redact: fn(&Failure) -> String) {
        match value {
            Value::String(text) => *text = redact(&text.as_str().into()),
            Value::Object(table) => table.values_mut().for_each(|value| redact_all(value, redact)),
            _ => {}
        }
    }
    event.text = redact(&event.text.as_str().into());
    redact_all(&mut event.data, redact);
    event
}

/// As [`describe`], with the reason for a planned move, which the event itself cannot hold.
pub(crate) fn describe_with_reason(state: &State, recorded: &RecordedEvent) -> EventRecord {
    let mut event = describe(recorded);
    if let Some((cause, text)) = server::events::planned_move(state, recorded) {
        (event.data["cause"], event.text) = (cause.into(), text);
    }
    event
}

/// As [`describe_with_reason`], with the principal of an administrative write.
pub(crate) fn describe_in(state: &State, recorded: &RecordedEvent) -> EventRecord {
    let mut event = describe_with_reason(state, recorded);
    if let Some(principal) = state.principal_at(recorded.revision) {
        event.data["principal"] = principal.to_string().into();
    }
    event
}

/// As [`describe_in`], without the output of hooks, which programs would pass on. An object's history has that output.
pub(crate) fn describe_without_output(state: &State, recorded: &RecordedEvent) -> EventRecord {
    redacted(describe_in(state, recorded), Failure::public)
}

fn owner(owner: &Owner) -> String {
    match owner {
        Owner::Machine(machine) => format!("machine {machine}"),
        Owner::Client(name) => format!("client {name}"),
    }
}

fn describe_machine(event: &Event) -> (String, Value) {
    match event {
        Event::MachineCordoned { machine, cordon: None } => {
            (format!("{machine} accepts servers again"), json!({ "event": "cordoned", "reason": null }))
        }
        Event::MachineCordoned { machine, cordon: Some(cordon) } => {
            let label = match (cordon.drains, cordon.quarantine) {
                (true, _) => "draining",
                (false, true) => "quarantined",
                (false, false) => "cordoned",
            };
            let until = cordon.until.map(Time::from);
            let end = until.map_or_else(String::new, |until| format!(", until {until}"));
            (
                format!("{machine} {label}: {}{end}", cordon.why),
                json!({
                    "event": "cordoned", "reason": cordon.why, "drains": cordon.drains, "quarantine": cordon.quarantine,
                    "until": until,
                }),
            )
        }
        Event::MachineSuspected { machine, suspected: true } => (
            format!("{machine} missed two renewals; preparing failover of its servers"),
            json!({ "event": "suspected", "suspected": true }),
        ),
        Event::MachineSuspected { machine, suspected: false } => {
            (format!("{machine} is reachable again"), json!({ "event": "suspected", "suspected": false }))
        }
        Event::NetworkChanged { machine, text, outage } => {
            (format!("{machine}: {text}"), json!({ "event": "network", "outage": outage }))
        }
        Event::MachineRemoved { machine } => (format!("{machine} removed"), json!({ "event": "removed" })),
        Event::MachineConfirmedDead { machine, by } => {
            (format!("{machine} confirmed dead by {by}"), json!({ "event": "confirmed_dead", "by": by }))
        }
        _ => Default::default(),
    }
}

fn describe_session(event: &Event) -> (String, Value) {
    match event {
        Event::SessionOpened { session, owner: session_owner } => (
            format!("session {session} of {} opened", owner(session_owner)),
            json!({ "event": "opened", "owner": session_owner.name() }),
        ),
        Event::SessionEnded { session, owner: session_owner, why } => {
            let (label, text) = match why {
                SessionEnd::Ended => ("ended", "ended by its owner"),
                SessionEnd::Expired => ("expired", "not renewed in time"),
                SessionEnd::Idle => ("idle", "closed after its last lease ended"),
                SessionEnd::Superseded => {
                    ("superseded", "ended early, because its agent restarted or its token was revoked")
                }
            };
            let text = format!("session {session} of {}: {text}", owner(session_owner));
            (text, json!({ "event": "ended", "owner": session_owner.name(), "why": label }))
        }
        _ => Default::default(),
    }
}

fn describe_lease(event: &Event) -> (String, Value) {
    match event {
        Event::LeaseGranted { lease, token, session, holder } => (
            format!("{lease} granted to {holder}, token {token}"),
            json!({
                "event": "granted", "token": token.to_string(), "session": session.to_string(), "holder": holder,
            }),
        ),
        Event::LeaseEnded { lease, token, why } => {
            let why = match why {
                GrantEnd::Released => "released",
                GrantEnd::Expired => "expired",
                GrantEnd::Revoked => "revoked",
                GrantEnd::Superseded => "superseded",
            };
            let text = format!("{lease} {why}, token {token} is no longer valid");
            (text, json!({ "event": "ended", "token": token.to_string(), "why": why }))
        }
        Event::LeaseQueued { lease, holder } => {
            (format!("{holder} queued for {lease}"), json!({ "event": "queued", "holder": holder }))
        }
        _ => Default::default(),
    }
}
