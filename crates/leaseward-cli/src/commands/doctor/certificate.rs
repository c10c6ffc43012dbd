//! Checks that the cluster accepts this machine's certificate, by connecting as its agent does.

use leaseward::internal::{Admission, lockout_repair, try_certificate};
use leaseward_node::doctor::checkup::{Finding, State, bad, ok};
use leaseward_raft::tls::Tls;

use crate::settings::Settings;

const NAME: &str = "certificate";

/// Finds nothing on a machine without a certificate or peers, or for a user who may not read its key.
pub(super) async fn check(settings: &Settings) -> Option<Finding> {
    let files = settings.tls_files();
    let tls = files.dir.is_dir().then(|| Tls::open(files, false).ok()).flatten()?;
    let (own, addresses) = (tls.credentials()?, &settings.cluster.join);
    let name = own.certificate.subject.name.as_str();
    match try_certificate(&tls, addresses).await {
        Admission::Accepted(address) => Some(ok(NAME, format!("{address} accepts the certificate of {name}"))),
        Admission::LockedOut(why) => {
            let fact = format!("this machine is locked out by {why}");
            Some(bad(NAME, State::Failed, fact, &lockout_repair(name, own.trust.current.is_some())))
        }
        Admission::Unknown if addresses.is_empty() => None,
        Admission::Unknown => {
            let fact = format!("it was not checked: no node responds at {}", addresses.join(", "));
            Some(bad(NAME, State::Warning, fact, "start the nodes, or correct cluster.join"))
        }
    }
}
