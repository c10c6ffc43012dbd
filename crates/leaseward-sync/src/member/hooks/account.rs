//! Gives a hook the identity of its user: IDs, groups and login variables.

use std::ffi::CString;
use std::io::PipeWriter;
use std::os::unix::fs::fchown;
use std::process::Command;

use nix::unistd::{Uid, User, getgrouplist};

use crate::fs::kernel;

/// Makes `command` run as the named user, or as the agent's. Blocks on the user database.
pub(super) fn apply(command: &mut Command, name: Option<&str>, output: &PipeWriter) -> Result<(), String> {
    let user = match name {
        Some(name) => find(name)?,
        None => match User::from_uid(Uid::effective()) {
            Ok(Some(user)) => user,
            // In a container, the agent's user often has no entry.
            _ => return Ok(()),
        },
    };
    command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name).env("SHELL", &user.shell);
    if user.uid == Uid::effective() {
        return Ok(());
    }
    let failed = |why: &dyn std::fmt::Display| format!("cannot run the hook as {}: {why}", user.name);
    let name = CString::new(user.name.as_str()).map_err(|error| failed(&error))?;
    let groups = getgrouplist(&name, user.gid).map_err(|error| failed(&error))?;
    // Opening /dev/stdout checks the owner of the pipe.
    fchown(output, Some(user.uid.as_raw()), None)
        .map_err(|error| failed(&format!("{error}; run the agent as root")))?;
    kernel::run_as(command, user.uid, user.gid, groups);
    Ok(())
}

fn find(name: &str) -> Result<User, String> {
    let found = match (User::from_name(name), name.parse()) {
        (Ok(None), Ok(id)) => User::from_uid(Uid::from_raw(id)),
        (found, _) => found,
    };
    found
        .map_err(|error| format!("cannot look up user {name}: {error}"))?
        .ok_or_else(|| format!("user {name} does not exist on this machine: create it, or correct the hook's `user`"))
}
