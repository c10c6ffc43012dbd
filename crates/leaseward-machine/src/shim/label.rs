//! Shows the server's name in `ps` by overwriting the shim's last argument, which is a placeholder.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::FileExt;

/// Overwrites the last argument of this process with `name`, truncated or padded to the same length.
pub(super) fn set_process_label(name: &str) -> Result<()> {
    let invalid = || Error::from(ErrorKind::InvalidData);
    let line = std::fs::read("/proc/self/cmdline")?;
    let capacity =
        line.strip_suffix(&[0]).and_then(|line| line.rsplit(|byte| *byte == 0).next()).ok_or_else(invalid)?.len();
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let end = end_of_arguments(&stat).ok_or_else(invalid)?;
    let padded: Vec<u8> = name.bytes().chain(std::iter::repeat(b' ')).take(capacity).collect();
    let begin = end.checked_sub(capacity as u64 + 1).ok_or_else(invalid)?;
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&padded, begin)
}

/// Returns field 49 of `/proc/<pid>/stat`, the address at which the arguments end. Field 2, the command name, may
/// contain spaces and parentheses.
pub(crate) fn end_of_arguments(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(46)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_the_arguments_is_the_49th_field() {
        let fields: Vec<String> = (3..=52).map(|field| field.to_string()).collect();
        assert_eq!(end_of_arguments(&format!("1 (a) b) {}", fields.join(" "))), Some(49));
        assert_eq!(end_of_arguments("1 (a) 2 3"), None);
    }
}
