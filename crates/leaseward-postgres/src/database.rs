//! The settings of the leasing database.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use leaseward_state::UnixMillis;

use crate::error::DatabaseError;
use crate::target::Target;

/// A PostgreSQL database for leasing. Use the same settings on every node.
///
/// `Display` prints the URL without its password.
#[derive(Debug, Clone)]
pub struct Database {
    pub(crate) target: Target,
    pub(crate) schema: String,
    #[cfg(feature = "simulation")]
    pub(crate) model: Option<std::sync::Arc<dyn Model>>,
    /// Declares that a promoted standby always has every acknowledged commit, so the cluster continues on it.
    pub lossless_failover: bool,
    /// The longest TTL that a session may have. A recovery waits this long for sessions that the database lost.
    pub max_ttl: Duration,
    /// The longest grace period or lock delay. A recovery waits this long too.
    pub max_grace: Duration,
}

/// What stands in for the server in the simulation. It is opaque here, because it is built on this type.
#[cfg(feature = "simulation")]
pub(crate) trait Model: std::any::Any + fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {}

impl Database {
    /// The default of [`Database::max_ttl`].
    pub const DEFAULT_MAX_TTL: Duration = Duration::from_secs(60);

    /// Parses a connection URL, or a string of `key=value` pairs. Without `sslmode`, a server beyond loopback must use
    /// TLS, and prove its identity by SCRAM channel binding or by a verified certificate. If `PGSSLMODE` or
    /// `PGCHANNELBINDING` requires protection and the URL does not decide, the variable applies.
    ///
    /// # Errors
    /// [`DatabaseError::Setup`] if it is invalid.
    pub fn new(url: &str) -> Result<Self, DatabaseError> {
        Ok(Self {
            target: Target::parse(url)?,
            schema: "leaseward".to_owned(),
            #[cfg(feature = "simulation")]
            model: None,
            lossless_failover: false,
            max_ttl: Self::DEFAULT_MAX_TTL,
            max_grace: Duration::from_secs(60),
        })
    }

    /// Uses another schema than `leaseward`, so that clusters can share a database.
    ///
    /// # Errors
    /// [`DatabaseError::Setup`] unless the name has 1 to 63 lower-case letters, digits and underscores.
    pub fn schema(self, name: &str) -> Result<Self, DatabaseError> {
        check_schema(name)?;
        Ok(Self { schema: name.to_owned(), ..self })
    }

    /// Takes the password from a file that holds nothing else. It is read for each connection, so it can be replaced.
    #[must_use]
    pub fn password_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.target.password_file = Some(path.into());
        self
    }

    /// Returns the name of the schema.
    #[must_use]
    pub fn schema_name(&self) -> &str {
        &self.schema
    }

    /// Returns whether the URL itself holds a password.
    #[must_use]
    pub fn has_password(&self) -> bool {
        self.target.option("password").is_some()
    }

    /// Returns the files that the URL names, each with its option.
    pub fn files(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let file = |key| Some((key, Path::new(self.target.option(key).filter(|value| *value != "system")?)));
        ["passfile", "sslrootcert", "sslcert", "sslkey"].into_iter().filter_map(file)
    }

    /// Returns how long a recovery waits for the sessions that this node may have granted.
    #[must_use]
    pub fn recovery_wait(&self) -> Duration {
        self.max_ttl.saturating_add(self.max_grace)
    }

    /// Returns how long an attempt to connect can take, over all hosts.
    #[must_use]
    pub fn connects_within(&self) -> Duration {
        self.target.connects_within()
    }
}

/// Loads the hosts' last known addresses from `file`, and saves them there, so that a node restarts without DNS.
pub fn keep_addresses_in(database: &Database, file: PathBuf) {
    database.target.resolver.keep_in(file);
}

/// Sets whether a node may connect without authenticating the server, as releases up to 0.1.2 did. Returns whether it
/// does, which a URL with an `sslmode` or a local server never needs.
#[must_use]
pub fn set_exempt(database: &Database, is_allowed: bool) -> bool {
    let is_exempt = is_allowed && database.target.authenticates_by_default();
    *database.target.authentication.exemption() = is_exempt.then(|| "no check has reached the database yet".to_owned());
    is_exempt
}

/// Returns why the node still needs its exemption, if it has one.
#[must_use]
pub fn exemption(database: &Database) -> Option<String> {
    database.target.authentication.exemption().clone()
}

/// Returns whether the node would work without its exemption. A refusal becomes the reason of [`exemption`].
pub fn can_authenticate(database: &Database) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let outcome = database.target.check_authentication().await;
        if let (Err(DatabaseError::Setup(why)), Some(reason)) =
            (&outcome, database.target.authentication.exemption().as_mut())
        {
            reason.clone_from(why);
        }
        outcome.is_ok()
    })
}

/// Returns the first expiry among the certificates that the last connection relied on.
#[must_use]
pub fn certificate_expiry(database: &Database) -> Option<UnixMillis> {
    database.target.expiry().map(|expiry| UnixMillis(expiry.at * 1_000))
}

/// Returns the options that were taken from this process's environment, each with its variable or file.
pub fn inherited_options(database: &Database) -> impl Iterator<Item = (&str, &str)> {
    database
        .target
        .defaults
        .iter()
        .filter(|default| default.applies)
        .map(|default| (default.option, default.source.as_str()))
}

pub(crate) fn check_schema(name: &str) -> Result<(), DatabaseError> {
    let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    if !is_plain || !(1..=63).contains(&name.len()) {
        return Err(DatabaseError::Setup(format!(
            "invalid schema name {name:?}: use 1 to 63 lower-case letters, digits and underscores"
        )));
    }
    Ok(())
}

impl fmt::Display for Database {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.target.fmt(formatter)
    }
}
