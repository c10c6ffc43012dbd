//! The route from a voter to the modelled database, which shares the links of the last host, the operator's.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::postgres::ModelRoute;

use crate::host::Host;

/// A panic fails the run, so no broken state is ever used.
pub(crate) struct Route(pub(crate) AssertUnwindSafe<Arc<Host>>);

impl fmt::Debug for Route {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.name())
    }
}

impl ModelRoute for Route {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.0.now())
    }

    fn delay(&self) -> Option<Duration> {
        self.0.net().delay_to_last(self.0.id()).map(Duration::from_nanos)
    }
}
