//! `leaseward lease get --local`: checks that this machine holds a lease.
//!
//! Invariant: the owner of the session decides, because any client can choose a machine's name as its holder name.

use std::path::PathBuf;

use leaseward_http::model::{Lease, Session, SessionOwner};
use leaseward_state::Code;

use crate::api::Api;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::settings::{Settings, UNIT_CONFIG};

pub(super) fn machine_name(config: Option<PathBuf>) -> Result<String, Diagnostic> {
    let config =
        config.or_else(|| std::env::var_os("LEASEWARD_CONFIG").filter(|path| !path.is_empty()).map(Into::into));
    // Unreadable settings are an error: the host name may be another machine's name.
    let config = config.or_else(|| Some(PathBuf::from(UNIT_CONFIG)).filter(|path| path.try_exists().unwrap_or(true)));
    Ok(config.as_deref().map(Settings::read).transpose()?.unwrap_or_default().node.name)
}

/// Returns the lease if the machine's agent holds it.
pub(super) async fn held_by(api: &Api, name: &str, machine: &str) -> Result<Lease, Diagnostic> {
    // A node that is cut off would go on naming the previous holder.
    let api = api.clone().consistency("linearizable");
    let lease: Lease = api.get(Route::lease(name)?).await?;
    let (code, reason) = match lease.session {
        None => (Code::NotFound, "it has no holder".to_owned()),
        Some(id) => {
            let session: Session = api.get(Route::from("/v1/sessions").then(id)).await?;
            let reason = match session.owner {
                SessionOwner::Machine if session.name == machine => return Ok(lease),
                SessionOwner::Machine => format!("machine {} holds it", session.name),
                SessionOwner::Client => {
                    format!("client {} holds it; only servers and services count as local", session.name)
                }
            };
            (Code::LeaseHeld, reason)
        }
    };
    Err(Diagnostic::new(code, format!("lease {name} is not held by this machine ({machine})"))
        .cause(reason)
        .hint(format!("leaseward explain lease/{name}      show the lease's state")))
}
