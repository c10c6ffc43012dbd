//! Fence levels, as machines report them and specs require them.

use leaseward_state::server::FenceLevel;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A fence level: how reliably a machine can stop a server whose lease has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub enum Fence {
    /// A guard in user space only.
    F0,
    /// An unprivileged user and PID namespace with a kernel timer.
    F1,
    /// A PID namespace as root, real-time priority, locked memory.
    F2,
    /// F2 and a network fence.
    F3,
    /// F2 and a watchdog.
    F4,
    /// F4 and a storage reservation or a power hook.
    F5,
}

macro_rules! levels {
    ($($level:ident),*) => {
        impl From<FenceLevel> for Fence {
            fn from(level: FenceLevel) -> Self {
                match level { $(FenceLevel::$level => Self::$level,)* }
            }
        }

        impl From<Fence> for FenceLevel {
            fn from(level: Fence) -> Self {
                match level { $(Fence::$level => Self::$level,)* }
            }
        }
    };
}

levels!(F0, F1, F2, F3, F4, F5);
