//! The released names of methods that have since been renamed.

use leaseward_state::server::{FloatingAddress, ServerSpec};

use crate::address::Addresses;
use crate::supervisor::Supervisor;

#[doc(hidden)]
impl Supervisor {
    pub async fn keep_an_eye_on(&self, spec: &ServerSpec) {
        self.monitor_for_failover(spec).await;
    }
}

#[doc(hidden)]
impl Addresses {
    pub async fn keep_an_eye_on(&self, address: &FloatingAddress) {
        self.monitor_for_failover(address).await;
    }
}
