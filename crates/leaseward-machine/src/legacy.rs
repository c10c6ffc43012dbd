//! Reads the cause from released error variants that have only a text field.

mod methods;

use std::io;

use nix::errno::Errno;

/// Returns whether the reason for a failed start ends with the kernel's description of a permission or size error.
pub(crate) fn is_permission_or_size(reason: &str) -> bool {
    [Errno::EACCES, Errno::EPERM, Errno::E2BIG, Errno::EFBIG]
        .into_iter()
        .any(|errno| reason.ends_with(errno.desc()) || reason.ends_with(&io::Error::from(errno).to_string()))
}
