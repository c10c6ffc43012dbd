//! The `[leasing]` section: where the cluster keeps its log.

use leaseward_raft::{Backend, Database, DatabaseError};
use serde::Deserialize;

use crate::output::diagnostic::Diagnostic;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Leasing {
    pub(crate) backend: Backend,
    url: Option<String>,
    schema: Option<String>,
    lossless_failover: bool,
    max_ttl: Option<super::DurationSetting>,
    max_grace: Option<super::DurationSetting>,
}

impl Leasing {
    /// Returns the database, unless the backend is Raft.
    pub(crate) fn database(&self) -> Result<Option<Database>, Diagnostic> {
        if self.backend == Backend::Raft {
            return Ok(None);
        }
        let mut database = Database::new(self.url.as_deref().unwrap_or_default())?;
        if let Some(name) = &self.schema {
            database = database.schema(name)?;
        }
        database.lossless_failover = self.lossless_failover;
        database.max_ttl = self.max_ttl.map_or(database.max_ttl, |span| span.0);
        database.max_grace = self.max_grace.map_or(database.max_grace, |span| span.0);
        Ok(Some(database))
    }
}

impl From<DatabaseError> for Diagnostic {
    fn from(error: DatabaseError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}
