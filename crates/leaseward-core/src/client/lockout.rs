//! Explains why a cluster does not let a machine in, when the cause is its certificate.

use leaseward_raft::net::connection::{CallError, Connection};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose};
use leaseward_raft::runtime::random;
use leaseward_state::Code;

/// The result of connecting as a machine's agent does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// The node at this address accepts the certificate. It has this cluster ID.
    Accepted(String, u128),
    /// No node does, and one says why, with a code.
    LockedOut(String),
    /// No node responds, or none gives a reason that concerns certificates.
    Unknown,
}

/// Connects to each of the peer `addresses` with the machine's credentials. It sends no request.
pub async fn try_certificate(connector: &Connector, addresses: &[String]) -> Admission {
    let hello =
        &Hello { protocol: PROTOCOL, cluster: None, node: None, instance: random::unique(), purpose: Purpose::Client };
    let mut admission = Admission::Unknown;
    for address in addresses {
        match Connection::open_with(connector, address, hello).await {
            Ok(node) => return Admission::Accepted(address.clone(), node.cluster()),
            Err(CallError::Refused { code, why }) if is_lockout(&code) => {
                admission = Admission::LockedOut(format!("{address}: {why} ({code})"));
            }
            Err(_) => {}
        }
    }
    admission
}

/// Returns whether only a new certificate can cure an error.
pub(crate) fn is_lockout(code: &str) -> bool {
    matches!(Code::parse(code), Some(Code::WrongCa | Code::CertificateExpired | Code::CertificateRevoked))
}

/// Returns how a machine gets a new certificate. `has_ca` says whether the cluster issues them.
#[must_use]
pub fn lockout_repair(machine: &str, has_ca: bool) -> String {
    match has_ca {
        true => format!(
            "run `leaseward token create {machine} --join --replace` on a node, and then `leaseward join ADDRESS --token \
             TOKEN` on {machine}"
        ),
        false => {
            format!("issue a certificate for {machine}, and check that tls.ca has the CA of the nodes' certificates")
        }
    }
}
