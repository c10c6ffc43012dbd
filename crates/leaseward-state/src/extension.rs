//! Extensions: the settings that were added to a spec after its layout was released.
//!
//! An extension is a document that is written, stored and versioned together with its spec. While all its fields have
//! their defaults, it has no record and needs no feature level.
//!
//! Invariant: a command without an extension cannot replace a spec that has one, so an old client drops no setting.
//!
//! `format/orders.rs` carries extensions to the agents.

use serde::{Deserialize, Serialize};

use crate::config::extension::SetExtension;
use crate::doc::{Document, is_default, to_cbor};
use crate::format::server_extension::ServerExtension;
use crate::limits::SPEC_BYTES_MAX;
use crate::refusal::Refusal;
use crate::service::spec::ServiceExtension;
use crate::timer::spec::TimerExtension;

/// The extension of one spec. The names of the variants are stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extension {
    /// Of a server.
    Server(ServerExtension),
    /// Of a service.
    Service(ServiceExtension),
    /// Of a timer.
    Timer(TimerExtension),
    /// Of a config policy.
    Set(SetExtension),
}

impl From<ServerExtension> for Extension {
    fn from(added: ServerExtension) -> Self {
        Self::Server(added)
    }
}

impl From<ServiceExtension> for Extension {
    fn from(added: ServiceExtension) -> Self {
        Self::Service(added)
    }
}

impl From<TimerExtension> for Extension {
    fn from(added: TimerExtension) -> Self {
        Self::Timer(added)
    }
}

impl From<SetExtension> for Extension {
    fn from(added: SetExtension) -> Self {
        Self::Set(added)
    }
}

impl Document for Extension {
    crate::doc::compiled_once!();

    fn level(&self) -> u32 {
        match self {
            Self::Server(added) => added.level(),
            Self::Service(added) => added.level(),
            Self::Timer(added) => added.level(),
            Self::Set(added) => added.level(),
        }
    }
}

/// Returns the extension that a put stores, and whether the object has it already.
pub(crate) fn resolve_extension<E: Document + Clone + Default + PartialEq>(
    kind: &str,
    name: &str,
    stored: Option<&E>,
    requested: Option<&E>,
) -> Result<(E, bool), Refusal> {
    if let (Some(stored), None) = (stored, requested) {
        let fix = "upgrade the client, or apply the spec with the CLI";
        let why = format!("this request would drop its settings of feature level {}: {fix}", stored.level());
        return Err(Refusal::InUse { kind: kind.into(), name: name.into(), why });
    }
    let requested = requested.filter(|requested| !is_default(*requested));
    if requested.is_some_and(|requested| to_cbor(requested).len() > SPEC_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("the settings of {kind}/{name} must be at most {SPEC_BYTES_MAX} bytes")));
    }
    Ok((requested.cloned().unwrap_or_default(), requested == stored))
}
