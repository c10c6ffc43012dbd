//! Checks that this machine and its cluster accept each other, by connecting as its agent does.

use leaseward_core::internal::{Admission, lockout_repair, pin_conflict, read_id, try_certificate};
use leaseward_machine::doctor::checkup::{Finding, State, bad, ok};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::tls::Tls;

use crate::settings::Settings;

const NAME: &str = "certificate";

/// Finds nothing on a machine without peers, or for a user who may not read its key.
pub(super) async fn check(settings: &Settings) -> Option<Finding> {
    let tls = Tls::open(settings.tls_files(), false).ok()?;
    let addresses = &settings.cluster.join;
    let (credentials, pinned) = (tls.credentials(), read_id(&settings.agent_dir().join("cluster")));
    let connector =
        if credentials.is_some() { Connector::Machine(tls) } else { pinned.map(|_| settings.transport().into())? };
    let admission = try_certificate(&connector, addresses).await;
    if let (Admission::Accepted(address, found), Some(pinned)) = (&admission, pinned)
        && let Some(reason) = pin_conflict(pinned, *found)
    {
        let fact = format!("the agent does not use {address}: {reason}");
        return Some(bad("generation", State::Failed, fact, "see `leaseward explain LW0614`"));
    }

    let credentials = credentials?;
    let name = credentials.certificate.subject.name.as_str();
    match admission {
        Admission::Accepted(address, _) => Some(ok(NAME, format!("{address} accepts the certificate of {name}"))),
        Admission::LockedOut(reason) => {
            let fact = format!("this machine is locked out by {reason}");
            Some(bad(NAME, State::Failed, fact, &lockout_repair(name, credentials.trust.current.is_some())))
        }
        Admission::Unknown if addresses.is_empty() => None,
        Admission::Unknown => {
            let fact = format!("it was not checked: no node responds at {}", addresses.join(", "));
            Some(bad(NAME, State::Warning, fact, "start the nodes, or correct cluster.join"))
        }
    }
}
