//! The `[leasing]` section: where the cluster keeps its log.
//!
//! Invariant: no error quotes a value of this section that could be a password.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::{Backend, Database, DatabaseError};
use leaseward_state::Code;
use leaseward_state::limits::TTL_MS_MIN;
use serde::Deserialize;

use super::{DurationSetting, Role, Settings};
use crate::output::diagnostic::Diagnostic;

/// The default of `timing.lease_ttl` with PostgreSQL: servers outlive a restart of the database.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Leasing {
    /// Where the cluster keeps its log. On a member, it only selects the default TTL.
    pub(crate) backend: Backend,
    /// The database's URL.
    url: Option<Secret>,
    /// Absolute path of a file with the URL, read at startup.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) url_file: Option<PathBuf>,
    /// Absolute path of a file with the password, read for each connection.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) password_file: Option<PathBuf>,
    /// Schema of the tables: 1 to 63 lower-case letters, digits and underscores. Default: `leaseward`.
    schema: Option<String>,
    /// Declares that a promoted standby has every acknowledged commit. Default: `false`.
    lossless_failover: bool,
    /// Longest TTL of a machine's or a client's session. It does not limit etcd leases. Default: `60s`.
    max_ttl: Option<DurationSetting>,
    /// Longest grace period or lock delay. Default: `60s`.
    max_grace: Option<DurationSetting>,
}

fn bad(key: &str, reason: &str, fix: &str) -> Diagnostic {
    Diagnostic::new(Code::BadValue, format!("leasing.{key}: {reason}")).hint(fix)
}

fn no_url() -> Diagnostic {
    bad("url", "the backend \"postgres\" needs a database", "set leasing.url or leasing.url_file")
}

fn read(key: &str, path: &Path) -> Result<String, Diagnostic> {
    leaseward_os::read_text(path).map_err(|error| {
        Diagnostic::new(Code::LocalFile, format!("leasing.{key}: cannot read {}: {error}", path.display()))
            .hint("create the file with mode 600, owned by the agent's user")
    })
}

impl Leasing {
    /// Returns the database, unless the backend is Raft.
    pub(crate) fn database(&self) -> Result<Option<Database>, Diagnostic> {
        if self.backend == Backend::Raft {
            return Ok(None);
        }
        self.database_at(&self.url()?.ok_or_else(no_url)?).map(Some)
    }

    /// Returns the URL, from the settings or from its file.
    pub(crate) fn url(&self) -> Result<Option<Secret>, Diagnostic> {
        self.check_paths()?;
        let Some(path) = &self.url_file else { return Ok(self.url.clone()) };
        Ok(Some(Secret(read("url_file", path)?.trim().to_owned())))
    }

    /// Returns the database at `url`, with the other settings of this section.
    pub(crate) fn database_at(&self, url: &Secret) -> Result<Database, Diagnostic> {
        let key = if self.url_file.is_some() { "url_file" } else { "url" };
        let mut database = Database::new(&url.0).map_err(|error| bad(key, &error.to_string(), "correct the URL"))?;
        if let Some(name) = &self.schema {
            let fix = "use 1 to 63 lower-case letters, digits and underscores";
            database = database.schema(name).map_err(|_| bad("schema", "invalid name", fix))?;
        }
        if let Some(path) = &self.password_file {
            database = database.password_file(path);
        }
        database.lossless_failover = self.lossless_failover;
        database.max_ttl = self.max_ttl.map_or(database.max_ttl, |span| span.0);
        database.max_grace = self.max_grace.map_or(database.max_grace, |span| span.0);
        Ok(database)
    }

    fn check_paths(&self) -> Result<(), Diagnostic> {
        for (key, path) in [("url_file", &self.url_file), ("password_file", &self.password_file)] {
            if path.as_ref().is_some_and(|path| path.is_relative()) {
                return Err(bad(key, "not an absolute path", "give the full path of the file that holds the value"));
            }
        }
        Ok(())
    }

    /// Returns a file that holds the password or the key, and that every user may read. `config` is the settings file.
    pub(crate) fn exposed_file<'a>(&'a self, database: &'a Database, config: &'a Path) -> Option<&'a Path> {
        let with_url = database.has_password().then(|| self.url_file.as_deref().unwrap_or(config));
        let is_exposed = |path: &&Path| path.metadata().is_ok_and(|found| found.permissions().mode() & 0o004 != 0);
        let named = database.files().filter(|(option, _)| ["passfile", "sslkey"].contains(option));
        with_url.into_iter().chain(self.password_file.as_deref()).chain(named.map(|(_, path)| path)).find(is_exposed)
    }
}

impl Settings {
    /// Returns the database that this machine connects to, after checking that its password file can be read.
    pub(crate) fn database(&self) -> Result<Option<Database>, Diagnostic> {
        if self.node.role == Role::Member {
            return Ok(None);
        }
        self.leasing.password_file.as_deref().map(|path| read("password_file", path)).transpose()?;
        self.leasing.database()
    }

    /// Reads no file: `init` and `join` validate the settings before they write any.
    pub(super) fn validate_leasing(&self) -> Result<(), Diagnostic> {
        let (leasing, is_node) = (&self.leasing, self.node.role != Role::Member);
        if leasing.backend == Backend::Raft {
            let reason = "is \"raft\", which uses none of the other keys in [leasing]";
            let unused = bad("backend", reason, "set it to \"postgres\", or remove those keys");
            return if *leasing == Leasing::default() { Ok(()) } else { Err(unused) };
        }
        leasing.check_paths()?;
        match (&leasing.url, &leasing.url_file) {
            (Some(_), Some(_)) => return Err(bad("url", "conflicts with leasing.url_file", "remove one of the two")),
            (Some(url), None) => drop(leasing.database_at(url)?),
            (None, None) if is_node => return Err(no_url()),
            (None, _) => {}
        }
        // A member does not know the nodes' limit, unless its own settings repeat it.
        let Some(max) = leasing.max_ttl.map(|span| span.0).or(is_node.then_some(Database::DEFAULT_MAX_TTL)) else {
            return Ok(());
        };
        if max < Duration::from_millis(TTL_MS_MIN) {
            let reason = format!("{max:?} is below the minimum of {TTL_MS_MIN} ms");
            return Err(bad("max_ttl", reason.as_str(), "raise it to the longest TTL in use"));
        }
        let ttl = self.timing.lease_ttl.0;
        if self.is_machine() && ttl > max {
            let message = format!("timing.lease_ttl: {ttl:?} exceeds leasing.max_ttl, which is {max:?}");
            return Err(
                Diagnostic::new(Code::TtlOutOfRange, message).hint("lower it, or raise leasing.max_ttl on every node")
            );
        }
        Ok(())
    }
}

impl From<DatabaseError> for Diagnostic {
    fn from(error: DatabaseError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, Diagnostic> {
        let text =
            text.replace("PG", "[leasing]\nbackend = 'postgres'\n").replace("URL", "'postgres://u:hunter2@h/d'\n");
        Settings::parse(&text, "x.toml")
    }

    #[test]
    fn errors_name_the_key_or_the_line_but_not_the_password() {
        for (text, expected) in [
            ("leasing.url = URL", "leasing.backend"),
            ("PG", "leasing.url_file"),
            ("PG url = URL url_file = '/a'", "conflicts"),
            ("PG url = 'mysql://u:hunter2@h'", "leasing.url: invalid"),
            ("PG url_file = URL", "leasing.url_file"),
            ("PG url = URL password_file = 'hunter2'", "leasing.password_file"),
            ("PG url = URL password = 'hunter2'", "password_file"),
            ("PG url = URL schema = URL", "leasing.schema"),
            ("PG url = URL max_ttl = '10ms'", "leasing.max_ttl:"),
            ("PG url = URL max_ttl = '20s'", "30s exceeds leasing.max_ttl"),
            ("PG url = URL [timing]\nlease_ttl = '61s'", "61s exceeds leasing.max_ttl"),
            ("PG url = postgres://u:hunter2@h/d", "line 3"),
            ("PG url = 'postgres://u:hunter2@h/d", "line 3"),
            ("leasing = URL", "line 1"),
            ("leasing.backend = 'host=h password=hunter2'", "line 1"),
        ] {
            let reason = parse(text).expect_err(text).to_string();
            assert!(reason.contains(expected) && !reason.contains("hunter2"), "{text}: {reason}");
        }
        assert!(!format!("{:?}", parse("PG url = URL").unwrap()).contains("hunter2"));
    }

    #[test]
    fn postgres_changes_the_default_ttl_and_a_member_needs_no_database() {
        let member = parse("node.role = 'member'\ncluster.join = ['localhost:1']\nPG").unwrap();
        assert_eq!(member.timing.lease_ttl.0, LEASE_TTL);
        assert!(member.database().unwrap().is_none());
        let short = parse("timing.lease_ttl = '3s'\nPG url = URL").unwrap();
        assert_eq!(short.differing_sections(&Settings::default()), ["leasing"]);
    }
}
