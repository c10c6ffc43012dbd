//! Reads `/etc/fstab`, through which systemd or `mount -a` can mount a server's disk without the lease.

use std::path::Path;

use leaseward_os::proc::unescape;
use leaseward_state::server::Mount;

use super::mounts::device;

/// One line of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) source: String,
    pub(crate) at: String,
    options: String,
}

impl Entry {
    pub(crate) fn has_option(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name)
    }

    pub(crate) fn is_mounted_at_boot(&self) -> bool {
        !self.has_option("noauto")
    }

    /// Returns whether it mounts the same disk, or anything at the same path.
    pub(crate) fn overlaps(&self, mount: &Mount) -> bool {
        Path::new(&self.at) == Path::new(&mount.at) || is_same_disk(&self.source, &mount.device)
    }
}

/// Returns whether two names lead to one disk or image.
pub(crate) fn is_same_disk(first: &str, second: &str) -> bool {
    let resolve = |name: &str| {
        let path = Some(device(name)).filter(|path| path.is_absolute() && !name.starts_with("//"))?;
        Some(path.canonicalize().unwrap_or(path)).filter(|path| !path.is_dir())
    };
    resolve(first).is_some_and(|first| resolve(second) == Some(first))
}

/// Returns this machine's entries. A file that cannot be read has none.
pub(crate) fn read() -> Vec<Entry> {
    parse(&String::from_utf8_lossy(&std::fs::read("/etc/fstab").unwrap_or_default()))
}

pub(crate) fn parse(text: &str) -> Vec<Entry> {
    let decode = |field: &str| unescape(field.as_bytes()).to_string_lossy().into_owned();
    let entries = text.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let (source, at) = (decode(fields.next()?), decode(fields.next()?));
        Some(Entry { source, at, options: fields.nth(1).unwrap_or_default().to_owned() })
    });
    entries.collect()
}
