//! Parses a set's `owner` policy and resolves user and group names.

use leaseward_state::limits::IGNORES_MAX;
use nix::unistd::{Group, User};

use super::dir::Dir;
use crate::error::{Error, Result};
use crate::patterns::Patterns;

/// The owner of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Owner {
    /// The user ID.
    pub user: u32,
    /// The group ID.
    pub group: u32,
}

/// The owners of a set's files, by path. By default, files belong to the agent's user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owners {
    default: Option<Owner>,
    /// Overrides by path. The last match wins.
    overrides: Vec<(Patterns, Owner)>,
}

impl From<Option<Owner>> for Owners {
    /// Gives every path the same owner.
    fn from(default: Option<Owner>) -> Self {
        Self { default, overrides: Vec::new() }
    }
}

impl Owners {
    /// Validates the syntax of an `owner` setting without resolving names: `www-data`, `root:adm`, or `root,
    /// keys=root:ssl-cert, *.db=app`. The first owner is the default. Each pattern overrides it for matching paths and
    /// everything below them.
    ///
    /// # Errors
    /// [`Error::NoOwner`], [`Error::Unusable`] with the reason.
    pub fn check(text: &str) -> Result<()> {
        parse(text).map(drop)
    }

    /// Resolves an `owner` setting on this machine. Each user and group is a name or a numeric ID. Without a group, a
    /// named user gets its primary group, and a numeric user the group with the same number. Blocks on the machine's
    /// name service.
    ///
    /// # Errors
    /// As [`Self::check`]. [`Error::NoOwner`] may be temporary, because the user may be created later.
    pub fn find(text: &str) -> Result<Self> {
        let mut owners = Self::default();
        for (pattern, owner) in parse(text)? {
            let owner = find(owner)?;
            match pattern {
                Some(pattern) => owners.overrides.push((pattern, owner)),
                None => owners.default = Some(owner),
            }
        }
        Ok(owners)
    }

    /// Returns the ID of each user that the policy names.
    pub fn users(&self) -> impl Iterator<Item = u32> {
        self.default.iter().chain(self.overrides.iter().map(|(_, owner)| owner)).map(|owner| owner.user)
    }

    /// Returns the required owner of a path, or `None` if the policy sets none.
    #[must_use]
    pub fn of(&self, path: &str) -> Option<Owner> {
        // Patterns never match the set's root, because its owner can replace any entry.
        let matched = self.overrides.iter().rev().find(|(pattern, _)| !path.is_empty() && pattern.ignores(path));
        matched.map(|(_, owner)| *owner).or(self.default)
    }
}

/// Splits an `owner` setting into patterns and owner names. Only the first entry may lack a pattern.
fn parse(text: &str) -> Result<Vec<(Option<Patterns>, &str)>> {
    let refuse = |why: String| Err(Error::NoOwner { owner: text.to_owned(), why });
    if text.split(',').count() > IGNORES_MAX {
        return refuse(format!("more than {IGNORES_MAX} entries"));
    }
    let mut parts = Vec::new();
    for (i, part) in text.split(',').map(str::trim).enumerate() {
        let (pattern, owner) = match part.rsplit_once('=') {
            None if i == 0 => (None, part),
            None => return refuse(format!("`{part}` has no path pattern: write PATTERN=USER")),
            Some((pattern, owner)) => {
                let pattern = pattern.trim().trim_end_matches('/');
                if pattern.is_empty() || pattern.starts_with('/') {
                    return refuse(format!("the path of `{part}` must be relative to the set and not empty"));
                }
                (Some(Patterns::anchored(&[pattern.to_owned()])?), owner.trim())
            }
        };
        if owner.is_empty() {
            return refuse(format!("`{part}` has no user"));
        }
        parts.push((pattern, owner));
    }
    Ok(parts)
}

/// Returns a policy that gives these ascending paths their user and group IDs, unless `policy` does so.
pub(crate) fn policy_to_keep(paths: &[(&str, (u32, u32))], policy: Option<&str>) -> Option<String> {
    // Names that only the members know are the operator's choice.
    let owners = policy.map_or(Ok(Owners::default()), Owners::find).ok()?;
    if paths.iter().all(|(path, ids)| owners.of(path).map_or((0, 0), |owner| (owner.user, owner.group)) == *ids) {
        return None;
    }

    // A path needs a rule only if its owner differs from its parent's.
    let rule = |&(path, (user, group)): &(&str, (u32, u32))| {
        if path.is_empty() {
            return Some(name(user, group));
        }
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        let parent = paths.binary_search_by_key(&parent, |(path, _)| *path).ok()?;
        // The result is pasted into a shell, and has no way to quote a comma.
        let plain =
            |byte: u8| if byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte) { byte as char } else { '?' };
        (paths[parent].1 != (user, group))
            .then(|| format!("{}={}", path.bytes().map(plain).collect::<String>(), name(user, group)))
    };
    Some(paths.iter().filter_map(rule).collect::<Vec<_>>().join(", "))
}

/// Formats IDs as `USER:GROUP`, by name where this machine has one.
fn name(user: u32, group: u32) -> String {
    let user = User::from_uid(user.into()).ok().flatten().map_or_else(|| user.to_string(), |entry| entry.name);
    let group = Group::from_gid(group.into()).ok().flatten().map_or_else(|| group.to_string(), |entry| entry.name);
    format!("{user}:{group}")
}

fn find(text: &str) -> Result<Owner> {
    let refuse = |reason: &str| Error::NoOwner { owner: text.to_owned(), why: reason.to_owned() };
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    // A numeric ID is accepted even if the name service fails or does not know it.
    let unknown = |errno: Option<nix::errno::Errno>, kind: &str| match errno {
        Some(error) => refuse(error.desc()),
        None => refuse(&format!("no such {kind} on this machine")),
    };

    let lookup = User::from_name(user);
    let (account, error) = (lookup.as_ref().ok().cloned().flatten(), lookup.err());
    let number = match &account {
        Some(user) => user.uid.as_raw(),
        None => user.parse().map_err(|_| unknown(error, "user"))?,
    };

    let group = match group {
        Some(group) => match Group::from_name(group) {
            Ok(Some(group)) => group.gid.as_raw(),
            other => group.parse().map_err(|_| unknown(other.err(), "group"))?,
        },
        None => account.map_or(number, |user| user.gid.as_raw()),
    };

    if number == u32::MAX || group == u32::MAX {
        return Err(refuse("ID 4294967295 is reserved: chown treats it as no change"));
    }
    Ok(Owner { user: number, group })
}

/// Gives a directory its owner and its mode.
pub(crate) fn finish_directory(root: &Dir, path: &str, mode: u32, owner: Option<Owner>) -> Result<Dir> {
    let dir = root.child(path)?;
    if let Some(owner) = owner {
        dir.set_owner(owner.user, owner.group)?;
    }
    super::access::set_mode(&dir, mode, dir.path())?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_found() {
        assert_eq!(find("root").unwrap(), Owner { user: 0, group: 0 });
        assert_eq!(find("0:12345").unwrap(), Owner { user: 0, group: 12345 });
        assert!(find("nobody-of-that-name").unwrap_err().to_string().contains("no such user"));
        assert!(find("root:nobody-of-that-name").is_err());
        assert!(find("4294967295").is_err() && find("0:4294967295").is_err());
    }

    #[test]
    fn patterns_override_the_default_owner() {
        let owners = Owners::find("1, keys/=2:3, keys/*.pub=4").unwrap();
        let owner_of = |path: &str| owners.of(path).map(|owner| (owner.user, owner.group));
        assert_eq!(
            ["a", "keys", "keys/deep/a", "keys/a.pub"].map(owner_of),
            [(1, 1), (2, 3), (2, 3), (4, 4)].map(Some)
        );
        assert_eq!(Owners::find("keys=1").unwrap().of("a"), None);
        assert_eq!(Owners::find("1, **=2").unwrap().of("").map(|owner| owner.user), Some(1), "the set's own directory");
        assert_ne!(owners, Owners::find("1, other=2:3, keys/*.pub=4").unwrap());
        assert!(Owners::check("nobody of that name, a=nor:that one").is_ok());
        for invalid in ["1, 2", "", "1, keys=", "1, a[=2", "1,", "1, /a=2", "1, =2"] {
            assert!(Owners::check(invalid).is_err(), "{invalid}");
        }
    }
}
