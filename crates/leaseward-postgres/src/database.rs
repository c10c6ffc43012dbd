//! The settings of the leasing database.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::error::DatabaseError;
use crate::target::Target;

/// A PostgreSQL database for leasing. Use the same settings on every node.
///
/// `Display` prints the URL without its password.
#[derive(Debug, Clone)]
pub struct Database {
    pub(crate) target: Target,
    pub(crate) schema: String,
    /// Declares that a promoted standby always has every acknowledged commit, so the cluster continues on it.
    pub lossless_failover: bool,
    /// The longest TTL that a session may have. A recovery waits this long for sessions that the database lost.
    pub max_ttl: Duration,
    /// The longest grace period or lock delay. A recovery waits this long too.
    pub max_grace: Duration,
}

impl Database {
    /// Parses a connection URL, or a string of `key=value` pairs.
    ///
    /// # Errors
    /// [`DatabaseError::Setup`] if it is invalid.
    pub fn new(url: &str) -> Result<Self, DatabaseError> {
        Ok(Self {
            target: Target::parse(url)?,
            schema: "leaseward".to_owned(),
            lossless_failover: false,
            max_ttl: Duration::from_secs(60),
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

    /// Returns how long an attempt to connect can take, over all hosts.
    #[must_use]
    pub fn connects_within(&self) -> Duration {
        self.target.connects_within()
    }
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
