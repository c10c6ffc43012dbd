//! The messages of enrolment and certificate renewal.

use std::sync::Arc;

use leaseward_state::tls::{MachineRole, Trust};
use leaseward_state::{MachineName, TokenName, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::tls::tokens::Secret;
use crate::types::NodeInfo;

/// A request to enrol a machine. The response holds no secret, so the sender need not prove that it has the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolRequest {
    /// The join token's name.
    pub token: TokenName,
    /// The join token's secret.
    pub secret: Secret,
    /// The name of the machine to enrol.
    pub name: MachineName,
    /// The machine's role. Default: the token's.
    pub role: Option<MachineRole>,
    /// The machine's public key, as DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The machine's wall clock, which the node compares with its own.
    pub now: UnixMillis,
    /// Whether to check the request without using the token.
    pub dry_run: bool,
}

/// What a machine needs for TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The machine's role.
    pub role: MachineRole,
    /// The cluster's policy, unless the machine has it.
    pub trust: Option<Arc<Trust>>,
    /// A new certificate with its chain, in PEM format.
    pub certificate: Option<String>,
    /// The nodes of the cluster. Only sent for an enrolment.
    pub nodes: Vec<NodeInfo>,
}
