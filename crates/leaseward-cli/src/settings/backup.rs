//! The `[backup]` section, which schedules a node's backups.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::backup::{BackupSchedule, SealCa};
use leaseward_http::model::number;
use leaseward_state::Code;
use serde::Deserialize;

use super::{DurationSetting, Settings};
use crate::output::diagnostic::Diagnostic;
use crate::sealed_ca::CaLock;

/// Scheduled backups of a voter or witness.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Backup {
    /// Take scheduled backups. Default: `true`.
    pub(crate) enabled: bool,
    /// Time between two backups. Default: `12h`.
    pub(crate) every: DurationSetting,
    /// Keep only this many of the newest backups, from 1 to 100. Default: five, and up to three older ones that reach
    /// back a week.
    pub(crate) keep: Option<usize>,
    /// Their directory, which must exist. Default: `backups` in `node.data`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) dir: Option<PathBuf>,
    /// Their total size; fewer are kept to stay below it. Default: a tenth of the file system.
    #[serde(deserialize_with = "number::optional_size")]
    pub(crate) max_bytes: Option<u64>,
    /// Command that copies the backup in `$LEASEWARD_BACKUP` elsewhere. It is repeated until it exits with 0.
    pub(crate) copy: Vec<String>,
    /// Time limit of that command. Default: `30m`.
    pub(crate) copy_timeout: DurationSetting,
    /// Include the CA, encrypted for these age public keys.
    pub(crate) ca_recipients: Vec<String>,
    /// Include the CA, encrypted with the passphrase in this file instead.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) ca_passphrase_file: Option<PathBuf>,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            enabled: true,
            every: DurationSetting(BackupSchedule::EVERY_DEFAULT),
            keep: None,
            dir: None,
            max_bytes: None,
            copy: Vec::new(),
            copy_timeout: DurationSetting(Duration::from_secs(30 * 60)),
            ca_recipients: Vec::new(),
            ca_passphrase_file: None,
        }
    }
}

impl Backup {
    pub(crate) fn ca_lock(&self) -> Option<CaLock> {
        CaLock::from_options(&self.ca_recipients, self.ca_passphrase_file.as_deref())
    }

    /// Files are not read here: a missing file must not keep the agent from starting.
    pub(super) fn validate(&self) -> Result<(), Diagnostic> {
        let bad = |reason: &str, fix: &str| Err(Diagnostic::new(Code::BadValue, reason).hint(fix));
        if !BackupSchedule::EVERY.contains(&self.every.0) {
            return bad("backup.every: must be from 1s to 366d", "to take no backups, set backup.enabled to false");
        }
        if self.keep.is_some_and(|keep| !BackupSchedule::KEEP.contains(&keep)) {
            return bad("backup.keep: must be from 1 to 100", "to keep more, copy them elsewhere with backup.copy");
        }
        if self.max_bytes.is_some_and(|bytes| bytes < BackupSchedule::MAX_BYTES_MIN) {
            return bad("backup.max_bytes: must be at least 64KiB", "give a size with its unit, such as \"10GiB\"");
        }

        if self
            .copy
            .first()
            .is_some_and(|program| !program.contains('/') && program.contains(' ') || program.is_empty())
        {
            return bad(
                "backup.copy: the first word must be a program",
                "for a shell line, use [\"sh\", \"-c\", LINE]",
            );
        }
        if self.copy.iter().any(|word| word == "$LEASEWARD_BACKUP" || word == "${LEASEWARD_BACKUP}") {
            return bad("backup.copy: only a shell expands $LEASEWARD_BACKUP", "use [\"sh\", \"-c\", LINE]");
        }
        if self.copy_timeout.0.is_zero() {
            return bad("backup.copy_timeout: must not be zero", "set it to the longest time that a copy may take");
        }

        if self.ca_passphrase_file.is_some() && !self.ca_recipients.is_empty() {
            return bad("backup.ca_recipients: cannot be combined with a passphrase", "remove one of the two settings");
        }
        match CaLock::from_options(&self.ca_recipients, None).map(|keys| keys.load()) {
            Some(Err(error)) => {
                bad(&format!("backup.ca_recipients: {}", error.message()), "`age-keygen -y FILE` prints it")
            }
            _ => Ok(()),
        }
    }
}

impl Settings {
    pub(crate) fn backup_schedule(&self) -> BackupSchedule {
        let (backup, files) = (&self.backup, self.tls_files());
        let dir = backup.dir.clone().unwrap_or_else(|| self.node.data.join("backups"));
        let seal_with = |lock: CaLock| -> SealCa {
            Arc::new(move |ca| {
                lock.load().and_then(|loaded| loaded.seal(&files, ca)).map_err(|error| error.message().to_owned())
            })
        };
        BackupSchedule {
            is_enabled: backup.enabled,
            every: backup.every.0,
            creates_dir: dir == self.node.data.join("backups"),
            dir: std::path::absolute(&dir).unwrap_or(dir),
            keep: backup.keep,
            max_bytes: backup.max_bytes,
            free_bytes_min: self.replica().0.free_bytes_min,
            copy: backup.copy.clone(),
            copy_timeout: backup.copy_timeout.0,
            seal_ca: backup.ca_lock().map(seal_with),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> Result<Settings, Diagnostic> {
        Settings::parse(&format!("[backup]\n{keys}"), "a.toml")
    }

    #[test]
    fn backups_are_taken_unless_they_are_turned_off() {
        let enabled = |keys| parse(keys).unwrap().backup_schedule().is_enabled;
        assert_eq!([enabled(""), enabled("enabled = false")], [true, false]);
    }

    #[test]
    fn mistakes_name_their_key() {
        for line in [
            "every = '0s'",
            "keep = 0",
            "max_bytes = 10",
            "copy = ['scp a b']",
            "copy = ['scp', '$LEASEWARD_BACKUP', 'b:']",
            "copy_timeout = '0s'",
            "ca_recipients = ['ssh-ed25519 AAAA']",
        ] {
            let (key, error) = (line.split(' ').next().unwrap(), parse(line).unwrap_err());
            assert!(error.message().contains(&format!("backup.{key}")), "{error}");
        }
    }
}
