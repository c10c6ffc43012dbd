//! Decides whether a unit can run as a server on this machine. It changes nothing.

use leaseward_state::server::unit_delegate;

use super::cgroup::Cgroup;
use super::names::Lease;
use super::systemd::{
    Properties, {self},
};

/// Programs that do no work. A unit that runs nothing else only groups other units.
const EMPTY_PROGRAMS: [&str; 3] = ["true", "echo", ":"];

/// What this machine knows of a unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnitInspection {
    /// Why it cannot run here, with the fix.
    pub fault: Option<String>,
    /// Whether it runs without the lease.
    pub is_stray: bool,
    /// The daemon to which it hands its work, outside the fence.
    pub delegate: Option<&'static str>,
    /// Whether systemd could start it, now or after an installation. It then needs the guard.
    pub(super) needs_guard: bool,
}

/// Inspects a unit. Blocks while systemd does not respond, but not indefinitely.
#[must_use]
pub fn inspect_unit(unit: &str) -> UnitInspection {
    inspect(unit).0
}

/// Also returns the unit's properties, if systemd gave them.
pub(super) fn inspect(unit: &str) -> (UnitInspection, Option<Properties>) {
    let failed = |reason: String| (UnitInspection { fault: Some(reason), ..UnitInspection::default() }, None);
    if !systemd::is_booted() {
        return failed(format!("{unit} needs systemd, which is not this machine's init: leave it out of `candidates`"));
    }

    // The lease may begin or end during the call.
    let is_leased = || Lease::on(unit).directory().exists();
    let was_leased = is_leased();
    let queried = systemd::show(unit);
    let is_unleased = !was_leased && !is_leased();

    let not_root = (!rustix::process::geteuid().is_root()).then(|| format!("{unit} needs root: run the agent as root"));
    let properties = match queried {
        Ok(properties) => properties,
        Err(reason) => return failed(not_root.unwrap_or(reason)),
    };
    let mut inspection = evaluate(unit, &properties);
    inspection.is_stray &= is_unleased;
    inspection.fault = not_root.or(inspection.fault).or_else(|| Cgroup::for_unit(unit, properties.get("Slice")).err());
    (inspection, Some(properties))
}

fn evaluate(unit: &str, properties: &Properties) -> UnitInspection {
    let delegate = properties.commands().iter().find_map(|argv| unit_delegate(argv));
    let is_stray = properties.is_active() || properties.get("ActiveState") == "activating";
    let fault = match properties.get("LoadState") {
        "not-found" => Some(format!("{unit} is not installed: install it, or correct `unit`")),
        "masked" => Some(format!("{unit} is masked: run `systemctl unmask {unit}`")),
        "loaded" => match misuse(unit, properties) {
            // A guard would stop a unit that can never be this server.
            Some(reason) => return UnitInspection { fault: Some(reason), ..UnitInspection::default() },
            None => None,
        },
        _ => Some(format!("{unit} cannot be loaded: run `systemd-analyze verify {unit}`")),
    };
    UnitInspection { fault, is_stray, delegate, needs_guard: true }
}

/// Returns why a unit that exists is the wrong one for a server.
fn misuse(unit: &str, properties: &Properties) -> Option<String> {
    let id = properties.get("Id");
    if id != unit {
        return Some(format!("{unit} is an alias: set `unit = \"{id}\"`"));
    }

    let does_nothing = |argv: &Vec<String>| {
        argv.first().and_then(|program| program.rsplit('/').next()).is_none_or(|name| EMPTY_PROGRAMS.contains(&name))
    };
    if properties.commands().iter().all(does_nothing) {
        let parts: Vec<_> = properties.get("ConsistsOf").split_whitespace().collect();
        let right = match parts.is_empty() {
            true => format!("one that `systemctl list-dependencies {unit}` shows"),
            false => parts.join(" or "),
        };
        return Some(format!("{unit} is an empty wrapper, with no process to fence: set `unit` to {right}"));
    }

    if properties.get("Type") == "oneshot" && properties.get("RemainAfterExit") != "yes" {
        return Some(format!("{unit} runs once and exits (Type=oneshot): run its command with a timer instead"));
    }
    let refusal = ["RefuseManualStart", "RefuseManualStop"].into_iter().find(|key| properties.get(key) == "yes")?;
    Some(format!("{unit} has {refusal}=yes: override that with `systemctl edit {unit}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Earlier lines win, so `changes` override a plain daemon.
    fn evaluated(command: &str, changes: &str) -> UnitInspection {
        let exec = format!("ExecStart={{ path=/x ; argv[]={command} ; ignore_errors=no ; start_time=[n/a] ; pid=0 }}");
        let usual = "Id=a.service\nLoadState=loaded\nActiveState=inactive\nType=forking\nRemainAfterExit=no";
        evaluate("a.service", &Properties(format!("{}\n{exec}\n{usual}", changes.replace(", ", "\n"))))
    }

    #[test]
    fn unsuitable_unit_is_rejected_with_a_reason() {
        let nginx = "/usr/sbin/nginx -g daemon on; master_process on;";
        assert_eq!(evaluated(nginx, ""), UnitInspection { needs_guard: true, ..UnitInspection::default() });
        for (command, changes, expected, needs_guard) in [
            ("", "LoadState=not-found", "is not installed", true),
            ("", "LoadState=masked", "systemctl unmask a.service", true),
            ("", "LoadState=bad-setting", "systemd-analyze verify", true),
            (nginx, "Id=b.service", "set `unit = \"b.service\"`", false),
            ("/bin/true", "Type=oneshot, ConsistsOf=a@15-main.service", "set `unit` to a@15-main.service", false),
            ("", "Type=oneshot, RemainAfterExit=yes", "list-dependencies", false),
            ("/usr/bin/backup", "Type=oneshot", "with a timer", false),
            (nginx, "RefuseManualStop=yes", "RefuseManualStop=yes", false),
        ] {
            let inspection = evaluated(command, changes);
            assert!(
                inspection.fault.as_ref().is_some_and(|reason| reason.contains(expected)),
                "{changes}: {inspection:?}"
            );
            assert_eq!(inspection.needs_guard, needs_guard, "{changes}");
        }
    }

    #[test]
    fn running_unit_is_a_stray_even_if_it_was_masked_since() {
        for (changes, expected) in [
            ("ActiveState=active", true),
            ("ActiveState=activating", true),
            ("ActiveState=active, LoadState=masked", true),
            ("ActiveState=deactivating", false),
            ("ActiveState=failed", false),
        ] {
            assert_eq!(evaluated("/usr/bin/a", changes).is_stray, expected, "{changes}");
        }
    }

    #[test]
    fn container_outside_the_units_cgroup_is_detected() {
        for (command, expected) in [
            ("/usr/bin/docker run --rm web", Some("docker")),
            ("/bin/sh -c exec virsh start vm", Some("virsh")),
            ("/usr/bin/podman run --cgroups=no-conmon web", Some("podman")),
            ("/usr/bin/podman run --cgroups=split web", None),
            ("/usr/bin/podman run --cgroups split web", None),
            ("/usr/bin/docker run web --cgroups=split", Some("docker")),
        ] {
            assert_eq!(evaluated(command, "").delegate, expected, "{command}");
        }
    }
}
