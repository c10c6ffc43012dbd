//! The URI in which a certificate names its owner.

use leaseward_state::MachineName;
use leaseward_state::tls::MachineRole;

use super::TlsError;

pub(super) const SCHEME: &str = "leaseward://";

pub(super) struct Identity<'a> {
    pub(super) cluster: &'a str,
    pub(super) role: MachineRole,
    pub(super) name: MachineName,
}

impl<'a> Identity<'a> {
    /// Finds the identity among a certificate's URI names. There must be exactly one.
    pub(super) fn from_uris(uris: impl IntoIterator<Item = &'a str>) -> Result<Self, TlsError> {
        let identities: Vec<_> = uris.into_iter().filter_map(|uri| uri.strip_prefix(SCHEME)).collect();
        let unnamed =
            || TlsError::unusable(format!("the certificate needs exactly one URI name {SCHEME}CLUSTER/ROLE/NAME"));
        let [identity] = identities[..] else { return Err(unnamed()) };
        let [cluster, role, name] = identity.split('/').collect::<Vec<_>>()[..] else { return Err(unnamed()) };
        let name = MachineName::new(name).map_err(TlsError::unusable)?;
        Ok(Self { cluster, role: role.parse().map_err(TlsError::unusable)?, name })
    }
}
