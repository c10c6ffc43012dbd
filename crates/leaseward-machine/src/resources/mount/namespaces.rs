//! Reads the mount tables of all mount namespaces that have a process.

use std::collections::BTreeSet;
use std::{fs, io};

use super::{MountEntry, parse};
use crate::os::process::{is_gone, is_hidden, processes};

/// A mount table, with a process that has it.
pub(super) struct Namespace {
    pub(super) pid: u32,
    pub(super) table: Vec<MountEntry>,
}

/// Returns each distinct table. Blocks while it scans all processes.
pub(super) fn list() -> io::Result<Vec<Namespace>> {
    let (mut searched, mut namespaces) = (BTreeSet::new(), Vec::new());
    for pid in processes()? {
        // A table shows only what lies below the root directory of its process.
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).ok();
        let view = link("ns/mnt").zip(link("root"));
        if view.as_ref().is_some_and(|view| searched.contains(view)) {
            continue;
        }
        let table = match fs::read(format!("/proc/{pid}/mountinfo")) {
            // A process that is exiting has no namespace, and gives EINVAL.
            Err(error) if is_gone(&error) || is_hidden(&error) || error.raw_os_error() == Some(libc::EINVAL) => {
                continue;
            }
            read => parse(&read?)?,
        };
        namespaces.push(Namespace { pid, table });
        searched.extend(view);
    }
    Ok(namespaces)
}
