//! Runs confd beside an etcd node as its manual describes: one template per file, and `-watch`.
//!
//! Measurement begins only after confd has started and written an empty version of each file.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use leaseward_tests::hosts::Hosts;

/// Starts confd on a host, to write these paths below `to` from the node at `url`.
pub(super) fn start(hosts: &Hosts, host: &str, url: &str, to: &Path, paths: &[String]) -> Child {
    let settings = to.with_extension("confd");
    for (i, path) in paths.iter().enumerate() {
        let file = to.join(path);
        fs::create_dir_all(file.parent().expect("it has one")).expect("a directory");
        let resource = format!("[template]\nsrc = \"{i}.tmpl\"\ndest = \"{}\"\nkeys = [\"/{path}\"]\n", file.display());
        write(&settings.join("conf.d"), &format!("{i}.toml"), &resource);
        write(&settings.join("templates"), &format!("{i}.tmpl"), &format!("{{{{getv \"/{path}\" \"\"}}}}"));
    }
    let mut command = hosts.network().command(host, Path::new("confd"));
    command.args(["-backend", "etcdv3", "-watch", "-log-level", "error", "-node", url, "-confdir"]).arg(settings);
    command.stdout(Stdio::null()).spawn().expect("confd starts")
}

fn write(dir: &Path, name: &str, text: &str) {
    fs::create_dir_all(dir).expect("a directory");
    fs::write(dir.join(name), text).expect("written");
}
