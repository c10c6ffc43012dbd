//! Thin wrappers around Linux: clocks, processes, cgroups, mounts, resource limits and the hardware watchdog.

pub(crate) mod cgroup;
pub mod clock;
pub(crate) mod disk;
pub(crate) mod env_file;
pub(crate) mod family;
pub mod file_limit;
pub(crate) mod fstab;
pub(crate) mod kernel;
pub(crate) mod lock;
pub(crate) mod log_pipe;
pub(crate) mod mounts;
pub(crate) mod output;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod signals;
pub(crate) mod spawn;
pub(crate) mod stall;
pub(crate) mod storage_probe;
pub mod watchdog;
mod writable;

/// Returns a random part for a temporary name. A process ID would repeat, and so find what a killed process left
/// behind.
pub(crate) fn random_suffix() -> u32 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0_u8) as u32
}

/// Returns a hash that stays the same in every release, because shims outlive upgrades.
pub(crate) fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
