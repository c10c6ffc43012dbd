//! The rules for a spec's `unit` that do not depend on the cluster.

use crate::server::{ManagerKind, ResourceLimits, ServerKind, ServerSpec};

/// Leaves room for the names that the agent derives from it.
const NAME_BYTES_MAX: usize = 128;

/// Guarding one of Leaseward's own units would keep the agent from starting.
const OWN_UNITS: [&str; 3] = ["leaseward", "leaseward-servers", "leaseward-shutdown"];

/// Checks a unit's name, and the keys of the spec that runs it.
///
/// # Errors
/// The first broken rule, with its fix.
pub fn check_unit(unit: &str, spec: &ServerSpec) -> Result<(), String> {
    check_unit_name(unit)?;
    if spec.kind != ServerKind::ResourcesOnly || !spec.command.is_empty() {
        return Err("`unit` replaces `command` and `ocf`: keep only one of them".into());
    }
    if spec.manager == ManagerKind::Ssh {
        return Err("a control script cannot fence a unit: remove `manager = \"ssh\"`".into());
    }

    let owned_by_unit = [
        (spec.user.is_some(), "user", "User="),
        (spec.directory.is_some(), "cwd", "WorkingDirectory="),
        (spec.env_file.is_some(), "env_file", "EnvironmentFile="),
        (spec.limits != ResourceLimits::default(), "limits", "MemoryMax=, CPUQuota= or TasksMax="),
    ];
    match owned_by_unit.into_iter().find(|(is_set, ..)| *is_set) {
        Some((_, key, setting)) => {
            Err(format!("`{key}` does not apply to a unit: remove it, and set {setting} with `systemctl edit {unit}`"))
        }
        None => Ok(()),
    }
}

/// The name becomes a path and an argument on every candidate.
///
/// # Errors
/// Why it is not the name of a service that can be a server.
pub fn check_unit_name(unit: &str) -> Result<(), String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte);
    if !unit.bytes().all(is_valid)
        || !unit.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        || unit.matches('@').count() > 1
        || unit.len() > NAME_BYTES_MAX
    {
        return Err(format!(
            "`unit` must be a name like \"nginx.service\", of at most {NAME_BYTES_MAX} bytes, not {unit:?}"
        ));
    }

    let Some(stem) = unit.strip_suffix(".service") else {
        let other = [".socket", ".target", ".timer", ".path"].iter().find_map(|suffix| unit.strip_suffix(suffix));
        return Err(match unit.ends_with(".mount") {
            true => "`unit` must name a service: use `mounts` for a file system".into(),
            false => format!("`unit` must name a service, such as \"{}.service\"", other.unwrap_or(unit)),
        });
    };

    if stem.ends_with('@') {
        return Err(format!("`unit` names a template: name one of its instances, such as \"{stem}main.service\""));
    }
    if OWN_UNITS.contains(&stem) || stem.starts_with("leaseward-lease-") {
        return Err(format!("{unit} is part of Leaseward, and cannot be a server: correct `unit`"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_service_is_accepted() {
        for unit in ["nginx.service", "postgresql@15-main.service", r"a@b\x2dc:d.e.service", "leaseward-app.service"] {
            assert_eq!(check_unit_name(unit), Ok(()));
        }
        for (unit, expected) in [
            ("nginx", "such as \"nginx.service\""),
            ("ssh.socket", "such as \"ssh.service\""),
            ("srv.mount", "`mounts`"),
            ("postgresql@.service", "postgresql@main.service"),
            ("leaseward.service", "part of Leaseward"),
            ("leaseward-lease-nginx.service", "part of Leaseward"),
        ] {
            assert!(check_unit_name(unit).unwrap_err().contains(expected), "{unit}");
        }
        let long = format!("{}.service", "a".repeat(NAME_BYTES_MAX));
        for unit in ["", ".service", "../a.service", "-a.service", "a b.service", "a*.service", "a\n.service", &long] {
            assert!(check_unit_name(unit).unwrap_err().contains("must be a name"), "{unit}");
        }
    }
}
