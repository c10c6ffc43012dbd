//! The program under test.

use std::path::PathBuf;

/// Returns `LEASEWARD_BIN` if it is set, and otherwise the binary that cargo built with the tests.
///
/// A test build of the whole workspace adds features to the latter. So `cargo xtask test` sets the variable to a binary
/// with the shipped features. The path is absolute, and its file name is `leaseward`.
pub(crate) fn path() -> PathBuf {
    std::env::var_os("LEASEWARD_BIN").map_or_else(|| env!("CARGO_BIN_EXE_leaseward").into(), PathBuf::from)
}
