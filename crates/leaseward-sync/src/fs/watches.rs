//! Finds processes that watch a replaced tree with inotify. A watch follows the inode, so it sees no later version.
//!
//! Invariant: a process that also watches the live tree does not count, because it has followed the switch.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, readlinkat_raw};

use super::binds;
use super::location::identity;
use crate::limits::{DEPTH_MAX, WATCHER_DESCRIPTORS_MAX};

/// A process, and the inodes that it watches on one file system.
struct Watcher {
    process: u32,
    inodes: HashSet<u64>,
}

/// Returns the processes that watch one of `trees` instead of `live`, each with that tree. The agent's own process is
/// left out, as are those that this user may not inspect.
pub(crate) fn left_in<'a>(trees: &'a [PathBuf], live: &Path) -> Vec<(u32, &'a Path)> {
    let Some(device) = trees.first().and_then(|tree| binds::device_of(tree)) else { return Vec::new() };
    let inode = |path: &Path| identity(path).map(|(_, inode)| inode);
    let mut watchers = watchers(device);
    watchers.retain(|watcher| inode(live).is_none_or(|root| !watcher.inodes.contains(&root)));
    if watchers.is_empty() {
        return Vec::new();
    }

    let mut stale = Vec::new();
    for tree in trees {
        let mut visit = |old: u64, path: &dyn Fn() -> PathBuf| {
            for watcher in watchers.iter().filter(|watcher| watcher.inodes.contains(&old)) {
                let successor = path().strip_prefix(tree).ok().and_then(|inside| inode(&live.join(inside)));
                let found = (watcher.process, tree.as_path());
                if successor.is_none_or(|new| !watcher.inodes.contains(&new)) && !stale.contains(&found) {
                    stale.push(found);
                }
            }
        };
        if let Some(root) = inode(tree) {
            visit(root, &|| tree.clone());
            walk(tree, DEPTH_MAX, &mut visit);
        }
    }
    stale
}

/// Visits the inode of each entry below `dir`. It calls no `stat`, because a switch waits for it.
fn walk(dir: &Path, depth_left: usize, visit: &mut impl FnMut(u64, &dyn Fn() -> PathBuf)) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        visit(entry.ino(), &|| entry.path());
        if depth_left > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk(&entry.path(), depth_left - 1, visit);
        }
    }
}

fn watchers(device: u64) -> Vec<Watcher> {
    let own = std::process::id();
    let watcher = |entry: fs::DirEntry| {
        let process = entry.file_name().to_str()?.parse().ok().filter(|process| *process != own)?;
        let mut inodes = HashSet::new();
        for descriptor in inotify_descriptors(&entry.path())? {
            let info = fs::read_to_string(entry.path().join("fdinfo").join(descriptor));
            inodes.extend(info.unwrap_or_default().lines().filter_map(|line| watched_inode(line, device)));
        }
        (!inodes.is_empty()).then_some(Watcher { process, inodes })
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(watcher).collect()
}

/// Each version visits every descriptor of the machine, so the links are read without a path lookup or an allocation.
fn inotify_descriptors(process: &Path) -> Option<Vec<String>> {
    const INOTIFY: &[u8] = b"anon_inode:inotify";
    let mut dir = rustix::fs::Dir::new(fs::File::open(process.join("fd")).ok()?).ok()?;
    let mut found = Vec::new();
    for _ in 0..WATCHER_DESCRIPTORS_MAX {
        let Some(Ok(entry)) = dir.read() else { break };
        let (name, mut target) = (entry.file_name(), [0; INOTIFY.len() + 1]);
        let is_inotify = entry.file_type() == FileType::Symlink
            && readlinkat_raw(dir.fd().ok()?, name, &mut target[..]).is_ok_and(|length| target[..length] == *INOTIFY);
        found.extend(is_inotify.then(|| name.to_string_lossy().into_owned()));
    }
    Some(found)
}

/// Reads a line of `fdinfo`, such as `inotify wd:1 ino:2a sdev:800001 mask:100`.
fn watched_inode(line: &str, device: u64) -> Option<u64> {
    let field = |name: &str| u64::from_str_radix(line.split(' ').find_map(|field| field.strip_prefix(name))?, 16).ok();
    field("ino:").filter(|_| line.starts_with("inotify ") && field("sdev:") == Some(device))
}
