//! Creates the tables.

use crate::database::{Database, check_schema};
use crate::error::DatabaseError;
use crate::tables::{Tables, column};

/// The version of the tables that this release reads and writes.
pub const SCHEMA_VERSION: u64 = 1;

const DDL: &str = include_str!("../schema.sql");

impl Database {
    /// Returns the SQL that creates the schema and its tables.
    #[must_use]
    pub fn ddl(&self) -> String {
        ddl(&self.schema)
    }

    /// As [`Database::ddl`], without a database.
    ///
    /// # Errors
    /// As [`Database::schema`].
    pub fn ddl_for(schema: &str) -> Result<String, DatabaseError> {
        check_schema(schema).map(|()| ddl(schema))
    }
}

fn ddl(schema: &str) -> String {
    DDL.replace("\"leaseward\"", &format!("\"{schema}\""))
}

impl Tables {
    /// Creates whatever is missing of the schema. `IF NOT EXISTS` alone would need the `CREATE` privilege even if an
    /// administrator has applied the DDL.
    pub async fn create_schema(&mut self) -> Result<(), DatabaseError> {
        self.check_timeline().await?;
        for statement in self.database.ddl().split(";\n") {
            let Some((_, rest)) = statement.split_once(" IF NOT EXISTS ") else { continue };
            let name = rest.split_whitespace().next().unwrap_or_default();
            let find = if name.contains('.') { "to_regclass" } else { "to_regnamespace" };
            let rows = self.query(&format!("SELECT {find}($1) IS NULL AS missing"), &[name.into()]).await?;
            if rows.first().map_or(Ok(true), |row| column(row, "missing"))? {
                self.query(statement, &[]).await.map_err(|error| match error {
                    DatabaseError::Setup(reason) => DatabaseError::Setup(format!(
                        "cannot create {name}: {reason}. Grant CREATE, or have the output of `leaseward leasing ddl` \
                         applied"
                    )),
                    other => other,
                })?;
            }
        }
        Ok(())
    }
}
