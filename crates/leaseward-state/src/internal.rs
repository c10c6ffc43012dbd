//! Unstable: items that only Leaseward's other crates need. They may change in any release.

pub use crate::config::extension::SetExtension;
pub use crate::doc::{Doc, Document, RawDoc};
pub use crate::extension::Extension;
pub use crate::lease::command::LeaseCommand;
pub use crate::server::spec::ServerExtension;
pub use crate::service::spec::ServiceExtension;
pub use crate::timer::spec::TimerExtension;
