//! `leaseward import`: reads the files for `leaseward-import`, and writes its specs and its report.
//!
//! Invariants:
//! - Nothing that exists is replaced, and the specs appear together or not at all.
//! - The exit code 1 means that the folder was written. Every failure exits with 2.

mod files;

use std::fs::{
    File, {self},
};
use std::io::{
    Write as _, {self},
};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use leaseward_http::desired::{Kind, SpecSource, validate_specs};
use leaseward_import::{Finding, Import, ImportError, Machine, import_keepalived, import_pacemaker};
use leaseward_state::Code;
use leaseward_state::text::counted;
use serde_json::json;

use crate::args::{Global, ImportCommand};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, note, {self},
};
use crate::unfinished::TempPath;

const REPORT: &str = "import-report.txt";

/// Returns the exit code: 1 if something is left for the user.
pub(crate) fn run(global: &Global, command: ImportCommand) -> Result<u8, Diagnostic> {
    let output = Output::parse(&global.output)?;
    let (import, dir) = match command {
        ImportCommand::Keepalived { files, folder } => {
            let machines = files.iter().map(|file| files::machine(file)).collect::<Result<Vec<_>, _>>()?;
            (import_keepalived(&machines, &mut files::OnDisk { is_only_machine: machines.len() == 1 }), folder.to)
        }
        ImportCommand::Pacemaker { file, folder } => (import_pacemaker(&files::source(&file)?), folder.to),
    };
    let import = import.map_err(refused)?;

    check_specs(&import)?;
    check_unused(&dir)?;
    if !global.dry_run {
        write(&import, &dir).map_err(|error| {
            Diagnostic::new(Code::LocalFile, format!("cannot write to {}: {error}", dir.display()))
                .hint("give --to a directory that you can write to and that has free space, then import again")
        })?;
    }

    print(&import, &output)?;
    Ok(conclude(&import, &dir, global.dry_run))
}

/// Returns the floating addresses in this machine's keepalived file. A file that cannot be imported has none.
pub(crate) fn keepalived_addresses(path: &Path) -> Vec<IpAddr> {
    let Ok(source) = files::source(path) else { return Vec::new() };
    let import = import_keepalived(&[Machine { name: None, source }], &mut files::OnDisk { is_only_machine: true });
    let specs = import.into_iter().flat_map(|import| import.servers);
    let vips = specs.filter_map(|(_, spec)| spec.parse::<toml::Table>().ok()?.get("vips")?.as_array().cloned());
    vips.flatten().filter_map(|vip| vip.get("ip")?.as_str()?.split('/').next()?.parse().ok()).collect()
}

fn refused(error: ImportError) -> Diagnostic {
    Diagnostic::new(Code::Invalid, format!("cannot import {error}")).hint(error.fix)
}

/// Applies the cluster's own rules, so that a folder which `validate` refuses is never written.
fn check_specs(import: &Import) -> Result<(), Diagnostic> {
    let source = |(name, text): &(String, String)| {
        SpecSource::new(Kind::Server, name.clone(), Kind::Server.path(name).display().to_string(), text.clone())
    };
    let sources: Vec<_> = import.servers.iter().map(source).collect();
    let errors = validate_specs(&sources, Some(&[]), &|_, _| false).errors;
    if errors.is_empty() {
        return Ok(());
    }
    Err(Diagnostic::new(Code::Invalid, "the configuration has no valid translation, so nothing was written")
        .cause_lines(errors.into_iter().map(|error| error.detail).collect())
        .hint("remove these objects from a copy of the configuration, import that, and write their specs by hand"))
}

fn check_unused(dir: &Path) -> Result<(), Diagnostic> {
    let paths = [Kind::Server.folder(), REPORT].map(|name| dir.join(name));
    match paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => {
            Err(Diagnostic::new(Code::LocalFile, format!("{} exists, and an import replaces nothing", path.display()))
                .hint("give --to a new directory, and copy the specs that you want from there"))
        }
        None => Ok(()),
    }
}

fn write(import: &Import, dir: &Path) -> io::Result<()> {
    // Parameters and the arguments of scripts may be secrets.
    let create = |path: &Path, text: &str| {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        // A spec that a power loss cuts short could be valid without its last keys.
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all())
    };

    fs::create_dir_all(dir)?;
    let staging = TempPath::within(dir);
    let (servers, report) = (staging.path().join(Kind::Server.folder()), staging.path().join(REPORT));
    fs::create_dir_all(&servers)?;
    for (name, text) in &import.servers {
        create(&staging.path().join(Kind::Server.path(name)), text)?;
    }
    create(&report, &import.report())?;

    // Renaming a directory fails if the target has files, so of two imports at the same time only one continues.
    fs::rename(servers, dir.join(Kind::Server.folder()))?;
    fs::rename(report, dir.join(REPORT))
}

fn print(import: &Import, output: &Output) -> Result<(), Diagnostic> {
    if *output == Output::Name {
        import.servers.iter().for_each(|(name, _)| printer::line(&format!("server/{name}")));
        return Ok(());
    }
    if !matches!(output, Output::Table | Output::Wide) {
        let servers: Vec<_> = import.servers.iter().map(|(name, _)| name).collect();
        return printer::list(
            output,
            &json!({ "servers": servers, "notes": import.notes, "items": import.findings }),
            &[],
        );
    }
    for finding in import.findings.iter().filter(|finding| finding.is_open() || *output == Output::Wide) {
        finding.to_string().lines().for_each(printer::line);
    }
    import.notes.iter().for_each(|note| printer::line(&format!("note: {note}")));
    Ok(())
}

/// Prints the summary, and returns the exit code.
fn conclude(import: &Import, dir: &Path, is_dry_run: bool) -> u8 {
    let is_open = import.findings.iter().any(Finding::is_open);
    let (specs, summary) = (counted(import.servers.len(), "spec"), import.summary());
    if is_dry_run {
        note!("would write {specs} to {}: {summary}", dir.display());
    } else {
        note!("{} wrote {specs} to {}: {summary}", if is_open { "⚠" } else { "✓" }, dir.display());
        note!("  {} lists every directive", dir.join(REPORT).display());
    }
    is_open.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_virtual_addresses_of_keepalived_float() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keepalived.conf");
        assert!(keepalived_addresses(&path).is_empty());

        let instance = "vrrp_instance gw {\ninterface lan\nvirtual_router_id 1\nunicast_src_ip 10.0.0.11\n\
                        virtual_ipaddress {\n10.0.0.1\n192.0.2.50/24 dev wan\n}\n}\n";
        fs::write(dir.path().join("gw.inc"), instance).unwrap();
        fs::write(&path, "static_ipaddress {\n10.0.0.11/24 dev lan\n}\ninclude *.inc\n").unwrap();
        assert_eq!(keepalived_addresses(&path), [IpAddr::from([10, 0, 0, 1]), IpAddr::from([192, 0, 2, 50])]);
    }
}
