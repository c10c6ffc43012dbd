//! Writes local files, and reports failures to read or write them.

use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;

pub(super) fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> Diagnostic + '_ {
    move |error| Diagnostic::new(Code::BadValue, format!("{}: {error}", path.display()))
}

pub(super) fn refused(error: leaseward_sync::Error) -> Diagnostic {
    Diagnostic::new(error.code(), error.to_string())
}

pub(super) fn create_new(path: &Path, mode: u32) -> Result<std::fs::File, Diagnostic> {
    std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path).map_err(failed(path))
}

pub(super) fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Diagnostic> {
    create_new(path, mode)?.write_all(bytes).map_err(failed(path))?;
    set_mode(path, mode)
}

pub(super) fn set_mode(path: &Path, mode: u32) -> Result<(), Diagnostic> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(failed(path))
}
