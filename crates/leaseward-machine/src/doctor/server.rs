//! Checks a server spec against this machine.
//!
//! Invariant: no command or hook is run, nothing is mounted and no packet is sent, so the server may be running here or
//! elsewhere.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_os::{Account, find_user};
use leaseward_state::server::{FenceLevel, FloatingAddress, HookStep, Mount, Probe, Reload, ServerSpec};
use leaseward_state::text::without_credentials;
use leaseward_state::unit::is_exclusive_disk;
use nix::unistd::User;
use rustix::thread::CapabilitySet;

use super::finding::{Finding, State, bad, ok};
use super::host::{nftables, privileges};
use super::program::{
    Lookup, {self},
};
use crate::address::inspect;
use crate::os::env_file::{
    EnvFile, {self},
};
use crate::os::{fstab, mounts};
use crate::resources::mount::{
    stray, {self},
};
use crate::shim::DEFAULT_PATH;
use crate::supervisor::prepare;

/// Checks the user, programs, addresses and storage of a server. `interfaces` is the setting `machine.interfaces`. The
/// fence hook is left out, because it runs on the leader. Blocks if a file system or the user database hangs.
#[must_use]
pub fn check(spec: &ServerSpec, interfaces: &BTreeMap<String, String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let user = spec.user.as_deref().and_then(|name| user(name, &mut findings));
    findings.extend(programs(spec, user.as_ref()));
    // A hook replaces the built-in step, and may work in any way.
    if !spec.addresses.is_empty() && !spec.hooks.contains_key(&HookStep::AddressAdd) {
        findings.extend(spec.addresses.iter().map(|each| address(each, interfaces)));
        findings.push(privileges("a floating address", CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW));
        if spec.requires_fence == FenceLevel::F3 || spec.addresses.iter().any(|address| address.network_fence) {
            findings.push(nftables());
        }
    }
    if !spec.mounts.is_empty() && !spec.hooks.contains_key(&HookStep::Mount) {
        let fstab = fstab::read();
        findings.extend(spec.mounts.iter().map(|each| storage(each, &fstab)));
        findings
            .extend(spec.mounts.iter().filter(|each| is_exclusive_disk(each)).filter_map(|each| misplaced(each, spec)));
        findings.extend(["mount", "umount"].map(|tool| program::check("command", &[tool.to_owned()])));
        findings.push(privileges("mounting", CapabilitySet::SYS_ADMIN));
    }
    findings
}

/// Checks that a machine of fence level `level` may run the server.
#[must_use]
pub fn fence(spec: &ServerSpec, level: FenceLevel) -> Finding {
    let level =
        if level == FenceLevel::F4 && spec.hooks.contains_key(&HookStep::Fence) { FenceLevel::F5 } else { level };
    let fact = format!("requires {}; this machine has {level}", spec.requires_fence);
    let advice = match level {
        _ if level >= spec.requires_fence => return ok("fence level", fact),
        FenceLevel::F0 => "allow namespaces, or set requires_fence = \"F0\" and a grace; see LW0322",
        FenceLevel::F1 => "run the agent and this check as root, with machine.real_time = true",
        FenceLevel::F2 if spec.requires_fence == FenceLevel::F3 => "set machine.network_fence = true",
        FenceLevel::F2 | FenceLevel::F3 => "set machine.watchdog = \"auto\"",
        FenceLevel::F4 | FenceLevel::F5 => "add hooks.fence to the spec",
    };
    bad("fence level", State::Failed, fact, advice)
}

fn user(name: &str, findings: &mut Vec<Finding>) -> Option<User> {
    const NAME: &str = "user";
    let user = find_user(name);
    let current_uid = rustix::process::geteuid();
    findings.push(match &user {
        Ok(Some(user)) if current_uid.is_root() || user.uid.as_raw() == current_uid.as_raw() => {
            ok(NAME, format!("{name} has UID {}", user.uid))
        }
        Ok(Some(_)) => bad(
            NAME,
            State::Failed,
            format!("only root may run a server as {name}"),
            "run the agent and this check as root",
        ),
        Ok(None) => bad(
            NAME,
            State::Failed,
            format!("there is no user {name}"),
            "create it with `useradd --system`, with the same UID on every machine",
        ),
        Err(errno) => bad(
            NAME,
            State::Failed,
            format!("cannot look up {name}: {errno}"),
            "check /etc/nsswitch.conf and the directory service",
        ),
    });
    user.ok().flatten()
}

fn programs(spec: &ServerSpec, user: Option<&User>) -> Vec<Finding> {
    let path = spec.environment.get("PATH").map_or(DEFAULT_PATH, String::as_str);
    let lookup = Lookup { path, directory: spec.directory.as_deref().unwrap_or("/"), mounts: &spec.mounts, user };
    let mut findings = Vec::from_iter(prepare::program(spec).map(|program| lookup.check("command", &[program])));
    if let Some(Reload::Command(argv)) = &spec.reload {
        findings.push(lookup.check("command", argv).about("reload command"));
    }

    // Paths on the server's own mounts are skipped, because they may not be mounted here.
    if let Some(path) = spec.env_file.clone().filter(|path| !lookup.is_on_mount(Path::new(path))) {
        // The hook may create the file.
        let state = if spec.hooks.contains_key(&HookStep::PreStart) { State::Warning } else { State::Failed };
        let steps = [HookStep::PreStart, HookStep::PostStart, HookStep::PreStop, HookStep::PostStop];
        let has_other_user = |step| spec.hooks.get(step).is_some_and(|hook| hook.user != spec.user);
        findings.push(match env_file::read(Some(&path), &Account::lookup(spec.user.as_deref()).unwrap_or_default()) {
            Ok(EnvFile { writable: Some(writable), .. }) if steps.iter().any(has_other_user) => bad(
                "env file",
                State::Warning,
                format!(
                    "hooks of other users get no variable of it: the server's user can write {}",
                    writable.display()
                ),
                "let only root write that, or run the hooks as the server's user",
            ),
            Ok(_) => ok("env file", path),
            Err(reason) => bad("env file", state, reason, "create or correct the file on this machine"),
        });
    }
    if let Some(directory) = spec.directory.as_deref().map(Path::new).filter(|path| !lookup.is_on_mount(path)) {
        findings.push(match directory.is_dir() {
            true => lookup.check_access("directory", directory),
            false => bad(
                "directory",
                State::Failed,
                format!("{} is not a directory", directory.display()),
                "create it, or correct `directory`",
            ),
        });
    }

    if !spec.stop_command.is_empty() {
        findings.push(lookup.check("command", &spec.stop_command).about("stop command"));
    }
    if let Some(Probe::Command { command, .. }) = spec.check.as_ref().map(|check| &check.probe) {
        findings.push(lookup.check("command", command).about("health check"));
    }

    for (step, hook) in spec.hooks.iter().filter(|(step, _)| **step != HookStep::Fence) {
        let user = hook.user.as_deref().and_then(|name| self::user(name, &mut findings));
        let is_mounted = !matches!(step, HookStep::Prepare | HookStep::Mount | HookStep::Unmount);
        let lookup = Lookup { mounts: if is_mounted { lookup.mounts } else { &[] }, user: user.as_ref(), ..lookup };
        findings.push(lookup.check("hook", &hook.command).about(step.name()));
    }
    findings
}

fn address(address: &FloatingAddress, interfaces: &BTreeMap<String, String>) -> Finding {
    let inspection = match inspect::address(address, interfaces) {
        Ok(inspection) => inspection,
        Err(error) => {
            let advice = "connect this machine to the address's subnet, or name an interface that `ip link` lists";
            return bad("subnet", State::Failed, error.to_string(), advice);
        }
    };
    let (ip, interface) = (&address.ip, &inspection.interface);
    if !inspection.running {
        let advice = format!("run `ip link set {interface} up`, and check the cable");
        bad("interface", State::Failed, format!("{interface}, for {ip}, is down"), &advice)
    } else if !inspection.in_subnet {
        let advice = "make sure that `vips.ip` has its subnet's prefix, or that routers send the address to this link";
        bad("subnet", State::Warning, format!("{ip} is outside the subnets of {interface}"), advice)
    } else {
        ok("subnet", format!("{ip} is in a subnet of {interface}"))
    }
}

/// Returns a warning if a disk is mounted here, but not as its server would mount it.
fn misplaced(disk: &Mount, spec: &ServerSpec) -> Option<Finding> {
    let points = spec.mounts.iter().map(|each| mount::resolve_point(&each.at)).collect();
    let stray_mount =
        stray::find_mounted(&disk.device, &points).ok()?.filter(|stray_mount| !stray_mount.is_adoptable)?;
    let fact = format!("{} is mounted {}", disk.device, stray_mount.place);
    Some(bad(
        "storage",
        State::Warning,
        fact,
        &format!("if other machines share the disk, run `{}`", stray_mount.command),
    ))
}

fn storage(configured: &Mount, fstab: &[fstab::Entry]) -> Finding {
    let (source, at) = (&configured.device, &configured.at);
    let advice = "remove the entry: only the machine that holds the lease may mount it";
    let entries: Vec<_> = fstab.iter().filter(|entry| entry.overlaps(configured)).collect();
    if entries.iter().any(|entry| entry.is_mounted_at_boot() || entry.has_option("x-systemd.automount")) {
        return bad("storage", State::Failed, format!("/etc/fstab mounts {source} or {at} by itself"), advice);
    }
    match presence(configured) {
        finding if finding.state == State::Ok && !entries.is_empty() && is_exclusive_disk(configured) => {
            let fact =
                format!("/etc/fstab lists {source} or {at}; despite noauto, a unit that needs the path mounts it");
            bad("storage", State::Warning, fact, advice)
        }
        finding => finding,
    }
}

/// Checks that the device exists, and that nothing else is at the mount point.
fn presence(configured: &Mount) -> Finding {
    const NAME: &str = "storage";
    let failed = |fact: String, advice: &str| bad(NAME, State::Failed, fact, advice);
    let (source, at) = (&configured.device, &configured.at);
    let table = match mount::table() {
        Ok(table) => table,
        Err(error) => return failed(format!("cannot read the mount table: {error}"), "mount /proc"),
    };

    let mount_point = mount::resolve_point(at);
    match table.iter().rfind(|mounted| mounted.point == mount_point) {
        Some(mounted) if mount::is_from(mounted, configured) => {
            return ok(NAME, format!("{source} is mounted at {at}"));
        }
        Some(other) => {
            return failed(
                format!("{} is already mounted at {at}", without_credentials(&other.source)),
                "unmount it, or change `at`",
            );
        }
        None if mount_point.exists() && !mount_point.is_dir() => {
            return failed(format!("{at} is not a directory"), "move the file away, or change `at`");
        }
        None => {}
    }

    // A local device must exist. A source that starts with `//` is a CIFS share.
    let device = mounts::device(source);
    if device.is_absolute() && !source.starts_with("//") {
        return match device.metadata() {
            Ok(_) => ok(NAME, format!("{source} is present")),
            Err(error) => failed(
                format!("{source}: {error}"),
                "attach the storage to this machine, under the same name on every machine",
            ),
        };
    }

    // The check sends no packet, so for a network file system it only looks for the mount helper.
    let helper = match configured.fs_type.as_str() {
        "" if source.starts_with("//") => Some("cifs"),
        "" if source.contains(":/") => Some("nfs"),
        fs_type @ ("nfs" | "nfs4" | "cifs" | "glusterfs") => Some(fs_type),
        _ => None,
    };
    match helper.map(|kind| format!("mount.{kind}")).filter(|helper| Lookup::DEFAULT.find(helper).is_none()) {
        Some(helper) => {
            failed(format!("{source} needs {helper}, which is missing"), "install the file system's client package")
        }
        None => ok(NAME, format!("{at} is free; {source} was not contacted")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_in_fstab_is_never_ok() {
        let configured = Mount {
            device: "/dev/null".into(),
            at: "/nonexistent/pay".into(),
            fs_type: String::new(),
            options: Vec::new(),
        };
        for (fstab, state) in [
            ("/dev/null /mnt ext4 defaults 0 2", State::Failed),
            ("LABEL=pay /nonexistent/pay/ ext4 defaults", State::Failed),
            ("/dev/null /nonexistent/pay ext4 rw,noauto 0 0", State::Warning),
            ("/dev/null /mnt ext4 noauto,x-systemd.automount", State::Failed),
            ("#/dev/null /nonexistent/pay ext4 defaults\n/dev/zero / ext4 defaults", State::Ok),
        ] {
            assert_eq!(storage(&configured, &fstab::parse(fstab)).state, state, "{fstab}");
        }
    }
}
