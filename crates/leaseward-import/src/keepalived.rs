//! Imports the keepalived files of several machines.
//!
//! `lines` removes comments and expands includes, definitions and conditions. `tree` turns the lines into blocks, and
//! `config` reads those into one machine's instances. `merge` joins the instances of all machines into servers, whose
//! `checks` and `hooks` come from the tracked and the notify scripts. `weights` finds the tests whose weight matters,
//! and `routes` reads `virtual_routes`.

mod checks;
mod command;
mod config;
mod gaps;
mod hooks;
mod keywords;
mod lines;
mod merge;
mod routes;
mod test;
mod tree;
mod view;
mod weights;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use crate::input::{FIX_SPLIT, ImportError, Source};
use crate::limits::{MACHINE_NAME_BYTES_MAX, MACHINES_MAX, OBJECTS_MAX};
use crate::report::{Directives, Import};
use crate::spec::valid_name;

/// One machine's `keepalived.conf`.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The machine's name in the cluster, which `@NAME` lines also match. A single file needs none.
    pub name: Option<String>,
    /// The file.
    pub source: Source,
}

/// Finds the files of `include` lines.
pub trait Includes {
    /// Returns the files that match a glob, in order. The file `from` has the line, and belongs to the file `main`.
    ///
    /// # Errors
    /// If the pattern's directory, or a file that it names or matches, cannot be read.
    fn read(&mut self, main: &str, from: &str, pattern: &str) -> io::Result<Vec<Source>>;
}

/// Returns the machine's name that a path suggests: `m1` for `m1.conf`, `keepalived-m1.conf` or
/// `m1/etc/keepalived/keepalived.conf`.
#[must_use]
pub fn machine_name(path: &Path) -> Option<String> {
    path.iter().rev().find_map(|part| {
        let mut name = part.to_str()?.to_owned();
        for word in [".conf", ".cfg", "keepalived"] {
            name = name.replacen(word, "", 1);
        }
        let name = name.trim_matches(['.', '-', '_', '/']);
        (!["", "etc", "usr", "local", "conf", "config"].contains(&name))
            .then(|| valid_name(name, MACHINE_NAME_BYTES_MAX))
    })
}

/// Translates the VRRP instances of these machines.
///
/// # Errors
/// For a malformed or oversized file, an unrendered template, files without an instance, or unusable machine names.
pub fn import_keepalived(machines: &[Machine], includes: &mut dyn Includes) -> Result<Import, ImportError> {
    let names = check_names(machines)?;

    let mut directives = Directives::default();
    let mut configs = Vec::new();
    for machine in machines {
        let lines = lines::read(machine, &names, includes, &mut directives)?;
        let parsed = tree::parse(lines, &mut directives)?;
        let mut config = config::read(machine.name.clone().unwrap_or_default(), &parsed, &mut directives)?;
        search_scripts(&mut config, &machine.source.path, includes);
        configs.push(config);
    }

    let paths = machines.iter().map(|machine| machine.source.path.as_str()).collect::<Vec<_>>().join(", ");
    match configs.iter().map(|config| config.instances.len()).sum() {
        0 => {
            let fix =
                "pass keepalived.conf, with the files that it includes beside it; only VRRP instances are imported";
            return Err(ImportError::new(&paths, None, "there is no vrrp_instance", fix));
        }
        count if count > OBJECTS_MAX => {
            return Err(ImportError::new(
                &paths,
                None,
                format!("there are more than {OBJECTS_MAX} instances"),
                FIX_SPLIT,
            ));
        }
        _ => {}
    }

    if let [_] = machines {
        directives.note(
            "with the file of only one machine, the specs have no `candidates`: any machine of the cluster may take an \
             address, even one without your service, and none preempts. Import the files of all machines together",
        );
    } else {
        let pairs = machines
            .iter()
            .zip(&configs)
            .map(|(machine, config)| format!("{}={}", config.machine, machine.source.path));
        let pairs = pairs.collect::<Vec<_>>().join(" ");
        directives
            .note(format!("the machines are {pairs}; if the cluster has other names, pass each file as NAME=FILE"));
    }
    let servers = merge::servers(&configs, &mut directives);
    if servers.iter().any(|server| !server.vips.is_empty()) {
        directives.note(
            "VRRP's advertisements also tested the link. Each agent instead asks its neighbours there, by ARP or \
             neighbour discovery. If `leaseward status` reports a link that it cannot test, set `machine.gateways`",
        );
    }
    Ok(directives.finish(&servers, gaps::UNKNOWN))
}

/// Marks the trackers that stop keepalived, as far as their scripts are beside the file `main`.
fn search_scripts(config: &mut config::Config, main: &str, includes: &mut dyn Includes) {
    let mut results = BTreeMap::new();
    for tracker in config.trackers.values_mut() {
        for path in tracker.command.iter().flatten().filter(|word| command::is_copied(word)) {
            tracker.stops_keepalived |= *results.entry(path).or_insert_with(|| {
                includes.read(main, main, path).iter().flatten().any(|file| command::stops_keepalived(&file.bytes))
            });
        }
    }
}

/// Returns the machines' names, which must be valid and distinct.
fn check_names(machines: &[Machine]) -> Result<BTreeSet<&str>, ImportError> {
    let mut names = BTreeSet::new();
    for machine in machines {
        let cause = match machine.name.as_deref() {
            None if machines.len() == 1 => continue,
            None => "the path does not name a machine".to_owned(),
            Some(_) if names.len() == MACHINES_MAX => format!("there are more than {MACHINES_MAX} machines"),
            Some(name) if valid_name(name, MACHINE_NAME_BYTES_MAX) != name => {
                format!("a machine's name needs 1 to {MACHINE_NAME_BYTES_MAX} letters, digits, `.`, `_` or `-`")
            }
            Some(name) if !names.insert(name) => format!("another file also belongs to the machine {name}"),
            Some(_) => continue,
        };
        let fix = "pass each file as NAME=FILE, with the name of its machine in the cluster";
        return Err(ImportError::new(&machine.source.path, None, cause, fix));
    }
    Ok(names)
}
