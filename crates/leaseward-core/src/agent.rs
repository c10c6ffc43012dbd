//! Control of a running [agent](crate::Agent). Start one as [`host`](crate::host) describes.

pub(crate) mod address_book;
mod directories;
pub(crate) mod identity;
pub(crate) mod own_node;
mod queries;
pub(crate) mod reports;
pub(crate) mod resume;
pub(crate) mod run;
pub(crate) mod session;
pub(crate) mod simulated;
pub(crate) mod ttl;

use crate::error::Error;
pub use crate::machine::handle::AgentHandle;
pub use crate::machine::readiness;

fn failed(code: impl Into<String>, why: String) -> Error {
    Error::Start { code: code.into(), why }
}
