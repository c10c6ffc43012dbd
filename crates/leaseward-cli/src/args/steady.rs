//! The flag of the commands that start servers.

use std::time::Duration;

use clap::Args;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct StableFor {
    /// Succeed only once the servers have stayed up for this long. --no-wait skips the check.
    #[arg(long, value_name = "DURATION", env = "LEASEWARD_STABLE_FOR", default_value = "3s")]
    #[arg(value_parser = crate::value::duration)]
    pub(crate) stable_for: Duration,
}
