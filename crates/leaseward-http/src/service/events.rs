//! Describes the events of services.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use leaseward_state::service::{ServiceChange, ServiceEvent};
use serde_json::{Value, json};

pub(crate) fn describe(event: &ServiceEvent) -> (String, Value) {
    let (server, token) = event.host.as_ref().map(|(server, token)| (server.as_str(), token.to_string())).unzip();
    let mut data = json!({ "server": server, "token": token });
    let (host, token) = (server.unwrap_or_default(), token.unwrap_or_default());
    let (kind, text) = match &event.change {
        ServiceChange::Defined(version) => {
            data["version"] = json!(version);
            ("defined", format!("defined as v{version}"))
        }
        ServiceChange::Moving(to) => {
            data["to"] = json!(to.as_str());
            ("moving", format!("move to {to} requested"))
        }
        ServiceChange::Removing => ("removing", "removal requested".to_owned()),
        ServiceChange::Removed => ("removed", "removed".to_owned()),
        ServiceChange::Granted => ("granted", format!("granted to {host} with token {token}")),
        ServiceChange::Activating => ("activating", format!("activating on {host}")),
        ServiceChange::Activated => ("activated", format!("active on {host}")),
        ServiceChange::HostExited => ("host_exited", format!("its host {host} exited")),
        ServiceChange::Deactivating(reason) => ("deactivating", format!("deactivating on {host}: {reason}")),
        ServiceChange::Fencing(reason) => ("fencing", format!("killing {host}: {reason}")),
        ServiceChange::Inactive(outcome) if server.is_none() => ("round", outcome.to_string()),
        ServiceChange::Inactive(reason) => ("inactive", format!("inactive on {host}: {reason}")),
    };
    data["event"] = json!(kind);
    (format!("{}: {text}", event.service), data)
}
