//! Recognizes editors and package managers that are in the middle of a change.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use leaseward_state::config::Manifest;

/// The files that dpkg, apt and rpm lock for the length of a transaction.
const PACKAGE_LOCKS: [&str; 4] =
    ["/var/lib/dpkg/lock", "/var/lib/dpkg/lock-frontend", "/var/lib/rpm/.rpm.lock", "/usr/lib/sysimage/rpm/.rpm.lock"];

/// The directories in which packages install files.
const PACKAGED: [&str; 4] = ["/etc", "/usr", "/opt", "/lib"];

/// Returns whether `path` is not in `version`, and has a name that an editor or a package manager uses only while it
/// works.
#[must_use]
pub fn is_work_file(path: &str, version: &Manifest) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let ends_with = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));

    let is_dpkg = ends_with(&[".dpkg-new", ".dpkg-tmp", ".dpkg-backup", ".dpkg-remove", ".ucf-new"]);
    let is_rpm =
        name.rsplit_once(';').is_some_and(|(_, id)| id.len() == 8 && id.bytes().all(|c| c.is_ascii_hexdigit()));
    let is_swap = name.starts_with('.') && ends_with(&[".swp", ".swo", ".swn", ".swx", ".swpx", ".kate-swp"]);
    let is_emacs = name.starts_with(".#") || name.starts_with('#') && name.ends_with('#');
    // visudo edits a copy.
    let is_draft = path.strip_suffix(".tmp").is_some_and(|original| version.entry(original).is_some());
    (is_dpkg || is_rpm || is_swap || is_emacs || is_draft) && version.entry(path).is_none()
}

/// Returns whether a package manager is running that may change `target`. Its scripts edit files without a work file.
pub(crate) fn is_package_manager_busy(target: &Path) -> bool {
    if !PACKAGED.iter().any(|packaged| target.starts_with(packaged)) {
        return false;
    }
    // Testing a lock by taking it could make the package manager fail.
    let held = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    PACKAGE_LOCKS.iter().map(Path::new).any(|lock| {
        let device = crate::fs::binds::device_of(lock);
        lock.metadata().ok().zip(device).is_some_and(|(file, device)| {
            let id = format!(" {:02x}:{:02x}:{} ", device >> 20, device & 0xf_ffff, file.ino());
            held.lines().any(|line| line.contains(" WRITE ") && line.contains(&id))
        })
    })
}

#[cfg(test)]
mod tests {
    use leaseward_state::config::{ManifestEntry, ManifestNode};

    use super::*;

    #[test]
    fn only_unpublished_temporary_names_are_work_files() {
        let entry = |path: &str| ManifestEntry { path: path.into(), node: ManifestNode::Directory { mode: 0o755 } };
        let version = Manifest { entries: vec![entry(".published.swp"), entry("ops")], xattrs: None };
        for path in ["a.dpkg-new", "d.dpkg-tmp", "a;65f0a1b2", "d/.a.conf.swp", ".#a", "d/#a#", "ops.tmp"] {
            assert!(is_work_file(path, &version), "{path}");
        }
        for path in ["a.conf", "a.dpkg-dist", "a.rpmnew", "a;b", "a.swp", "a~", "other.tmp", ".published.swp"] {
            assert!(!is_work_file(path, &version), "{path}");
        }
    }
}
