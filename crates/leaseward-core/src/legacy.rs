//! The released names of methods that have since been renamed.

use tokio::sync::watch;

use crate::client::keepalive::{Keeper, SessionStatus};
use crate::client::lease::Lease;

#[doc(hidden)]
impl Keeper {
    #[must_use]
    pub fn standing(&self) -> watch::Receiver<SessionStatus> {
        self.session_status()
    }
}

#[doc(hidden)]
impl Lease {
    #[must_use]
    pub fn standing(&self) -> watch::Receiver<SessionStatus> {
        self.session_status()
    }
}
