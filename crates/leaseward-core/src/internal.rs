//! Unstable: items that only Leaseward's other crates and its simulation need. They may change in any release.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

pub use crate::agent::address_book::AddressBook;
pub use crate::agent::identity::saved_machine_name;
pub use crate::agent::own_node::OwnNode;
pub use crate::authorities::{Authorities, certificate_expiries, expiring_certificates};
use crate::client::Client;
use crate::cluster::{self, Cluster};
pub use crate::notify::leader::{Sender, run_notifications};
pub use crate::notify::send::webhook::{check_webhook, webhook_origin};
pub use crate::service::agent::run_services;
pub use crate::service::hosts::{HostCommand, HostPhase, ServiceHost, ServiceHosts};
pub use crate::timer::dialect::{check_zone, make_portable, schedule_warnings};
pub use crate::timer::leader::run_timers;
pub use crate::voter::backup::recover::back_up;

/// Like [`Cluster::with_client`], with a name that does not depend on the process ID.
#[must_use]
pub fn named_cluster(client: Client, name: &str) -> Cluster {
    cluster::named(client, name.to_owned())
}
