//! The user that a program runs as, with the groups and variables of a login.

use std::collections::BTreeMap;
use std::ffi::CString;

use nix::unistd::{Gid, Uid, User, geteuid, getgrouplist, setgid, setgroups, setuid};

/// The result of a lookup in the user database.
#[derive(Debug, Clone, Default)]
pub(crate) struct Account {
    /// `USER`, `LOGNAME`, `HOME` and `SHELL`.
    pub(crate) variables: BTreeMap<String, String>,
    /// `None` for the current user.
    pub(crate) credentials: Option<Credentials>,
}

/// The IDs of another user.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    pub(crate) uid: Uid,
    pub(crate) gid: Gid,
    groups: Vec<Gid>,
}

impl Account {
    /// Looks up a user, or the current one, who need not be in the database. Blocks if the directory service hangs.
    pub(crate) fn of(name: Option<&str>) -> Result<Self, String> {
        let Some(name) = name else {
            let user = User::from_uid(geteuid()).ok().flatten();
            return Ok(Self { variables: user.as_ref().map(variables).unwrap_or_default(), credentials: None });
        };
        let failed = |error| format!("look up user `{name}`: {error}");
        let user = User::from_name(name).map_err(failed)?.ok_or_else(|| format!("there is no user `{name}`"))?;
        let credentials = if user.uid == geteuid() {
            None
        } else if geteuid().is_root() {
            let groups = getgrouplist(&CString::new(name).unwrap_or_default(), user.gid).map_err(failed)?;
            Some(Credentials { uid: user.uid, gid: user.gid, groups })
        } else {
            return Err(format!("only root may run a program as `{name}`"));
        };
        Ok(Self { variables: variables(&user), credentials })
    }
}

fn variables(user: &User) -> BTreeMap<String, String> {
    let (home, shell) = (user.dir.display().to_string(), user.shell.display().to_string());
    let all = [("USER", user.name.clone()), ("LOGNAME", user.name.clone()), ("HOME", home), ("SHELL", shell)];
    all.map(|(name, value)| (name.to_owned(), value)).into()
}

impl Credentials {
    /// Switches this process to the user. Does not allocate, so it can run between fork and exec.
    pub(crate) fn assume(&self) -> nix::Result<()> {
        setgroups(&self.groups)?;
        setgid(self.gid)?;
        setuid(self.uid)
    }
}
