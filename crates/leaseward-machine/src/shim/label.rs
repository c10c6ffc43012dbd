//! Shows the server's name in `ps` by overwriting the shim's last argument, which is a placeholder.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::FileExt;

use leaseward_os::proc::ProcessStat;

/// Overwrites the last argument of this process with `name`, truncated or padded to the same length.
pub(super) fn set_process_label(name: &str) -> Result<()> {
    let invalid = || Error::from(ErrorKind::InvalidData);
    let line = std::fs::read("/proc/self/cmdline")?;
    let capacity =
        line.strip_suffix(&[0]).and_then(|line| line.rsplit(|byte| *byte == 0).next()).ok_or_else(invalid)?.len();
    let end = ProcessStat::read("self")?.arguments_end.ok_or_else(invalid)?;
    let padded: Vec<u8> = name.bytes().chain(std::iter::repeat(b' ')).take(capacity).collect();
    let begin = end.checked_sub(capacity as u64 + 1).ok_or_else(invalid)?;
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&padded, begin)
}
