//! Request and response types for certificates and join tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// The cluster's TLS policy and certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TlsStatus {
    /// The revision that the response reflects.
    pub revision: StringU64,
    /// `off`, `accept`, `prefer` or `require`.
    pub mode: String,
    /// Whether secrets are hidden from roles below `operator`. It can be false only until an upgrade is finished.
    pub restricts_reads: bool,
    /// The SHA-256 hash of the issuing CA's public key. Absent if the operator issues the certificates.
    pub pin: Option<String>,
    /// The trusted CA certificates, in PEM format.
    pub ca: Option<String>,
    /// The phase of a CA rotation: `trusting` or `reissuing`.
    pub rotation: Option<String>,
    /// During the move to TLS, the callers that recently used plaintext.
    pub plaintext_callers: Vec<String>,
    /// The certificates, sorted by name.
    pub items: Vec<CertificateRecord>,
    /// The CA certificates above them that the responding node knows, by ascending expiry.
    #[serde(default)]
    pub authorities: Vec<CaRecord>,
}

/// A root or intermediate CA certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CaRecord {
    /// Its distinguished name.
    pub subject: String,
    /// Expiry time.
    pub expires: Time,
}

/// A machine's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateRecord {
    /// The machine.
    pub name: String,
    /// `voter`, `witness` or `member`.
    pub role: String,
    /// `valid`, `unused` (its agent has not reported yet), `renewing`, `expired`, `ca-expired` or `revoked`.
    pub state: String,
    /// Whether a CA rotation waits for this machine.
    pub awaited: bool,
    /// Expiry time: its own, or that of a CA above it if that is earlier.
    pub expires: Option<Time>,
    /// The SHA-256 hash of the certificate.
    pub fingerprint: Option<String>,
    /// The pin of the CA that issued it.
    pub issuer: Option<String>,
}

/// An operator's own root or intermediate CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OwnCa {
    /// Its certificate, in PEM format.
    pub certificate: String,
    /// Its private key, as PKCS #8 in PEM format.
    pub key: String,
}

/// A request to set up the CA of a plaintext cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InitCa {
    /// The CA to use. Default: a new one.
    pub ca: Option<OwnCa>,
    /// The lifetime of machine certificates. Default: 30 days.
    pub cert_ttl: Option<Duration>,
}

/// A request to replace the CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateCa {
    /// The CA to use. Default: a new one.
    pub ca: Option<OwnCa>,
    /// Proceed although a `pathlen` keeps OpenSSL clients with only the old CA file from connecting.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A request to refuse plaintext.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RequireTls {
    /// Do not wait for plaintext callers. They lose their leases.
    pub force: bool,
    /// Ignored.
    pub restrict_reads: bool,
}

/// A request to renew certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RenewCertificates {
    /// The machine. Default: all.
    pub name: Option<String>,
}

/// A request to revoke a machine's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeCertificate {
    /// The machine.
    pub name: String,
}

/// A request to create a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateJoinToken {
    /// The blake3 hash of the secret, in 64 hexadecimal digits. The token is `lw1.NAME.SECRET.PIN`.
    pub secret_hash: String,
    /// The highest role that it grants: `voter`, `witness` or `member`.
    pub role: String,
    /// The only machine that may use it. Default: any.
    #[serde(default)]
    pub machine: Option<String>,
    /// Whether it may replace the key of that machine.
    #[serde(default)]
    pub replace: bool,
    /// Whether it adds a key to those of that member, for another ssh gateway.
    #[serde(default)]
    pub gateway: bool,
    /// Time until it expires. Default: one hour.
    #[serde(default)]
    pub ttl: Option<Duration>,
}

/// A join token. The cluster does not store its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    /// The token's name.
    pub name: String,
    /// The highest role that it grants.
    pub role: String,
    /// The only machine that may use it, if it is restricted.
    pub machine: Option<String>,
    /// Expiry time.
    pub until: Time,
    /// The machine that used it.
    pub used_by: Option<String>,
    /// The access token that created it, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

/// A page of join tokens, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    /// The revision that the list reflects.
    pub revision: StringU64,
    /// The tokens.
    pub items: Vec<JoinToken>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}
