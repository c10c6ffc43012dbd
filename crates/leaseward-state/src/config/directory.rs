//! The policy key `directory`: where members install a set, unless their own settings name a target for it.
//!
//! Invariant: the policies of two sets that can share a member never name the same or nested directories. Otherwise the
//! publisher of one set could write, or redirect, the files of the other.

use std::path::Path;

use super::spec::SetSpec;
use crate::name::SetName;
use crate::refusal::Refusal;
use crate::state::State;

/// It leaves room below the kernel's limit for the paths in the set.
const DIRECTORY_BYTES_MAX: usize = 1024;

/// Checks the form of a policy's `directory`. Each directory then has one spelling, so that they can be compared.
///
/// # Errors
/// The cause and the fix.
pub fn check_directory(directory: &str) -> Result<(), String> {
    let is_odd = |part: &str| matches!(part, "" | "." | "..") || part.trim() != part;
    let reason = match directory.strip_prefix('/') {
        None => "must be an absolute path, such as /etc/app".to_owned(),
        Some("") => "must not be /: name a directory for this set alone, such as /etc/app".to_owned(),
        Some(parts) if parts.split('/').any(is_odd) => {
            "must be a plain path such as /etc/app, without `.`, `..`, `//` or spaces around a name".to_owned()
        }
        Some(parts) if ["proc", "sys"].contains(&parts.split('/').next().unwrap_or_default()) => {
            "must not be in /proc or /sys, which hold no regular files".to_owned()
        }
        Some(_) if directory.len() > DIRECTORY_BYTES_MAX || directory.contains(char::is_control) => {
            format!("must have at most {DIRECTORY_BYTES_MAX} bytes, and no control characters")
        }
        Some(_) => return Ok(()),
    };
    Err(format!("`directory` {reason}"))
}

impl State {
    /// Returns the directory that a set's policy names.
    #[must_use]
    pub fn set_directory(&self, name: &SetName) -> Option<&str> {
        self.config.extensions.get(name)?.directory.as_deref()
    }

    /// Refuses a directory that overlaps that of another set, unless no machine can be a member of both.
    pub(super) fn check_set_directory(&self, name: &SetName, spec: &SetSpec, directory: &str) -> Result<(), Refusal> {
        check_directory(directory).map_err(Refusal::Invalid)?;
        for (other, set) in self.config.sets.all.iter().filter(|(other, _)| *other != name) {
            let Some(taken) = self.set_directory(other) else { continue };
            let overlaps = Path::new(taken).starts_with(directory) || Path::new(directory).starts_with(taken);
            let are_apart =
                spec.members.iter().any(|(key, value)| set.spec.members.get(key).is_some_and(|theirs| theirs != value));
            if overlaps && !are_apart {
                return Err(Refusal::Invalid(format!(
                    "`directory` {directory} overlaps {taken}, the directory of config/{other}: choose another, or \
                     give the two sets different values of one label in `members`"
                )));
            }
        }
        Ok(())
    }
}
