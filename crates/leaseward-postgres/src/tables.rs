//! Runs statements on one connection, each with a timeout.
//!
//! Invariant: a connection is reused only after a clean result. A statement that timed out is cancelled, so that
//! blocked server processes do not pile up.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::future::BoxFuture;
use leaseward_os::spawn;
use tokio::time::{Instant, timeout};
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::database::{Database, exemption};
use crate::error::DatabaseError;

/// A timeout for statements that carry snapshots or content.
pub const BULK_WITHIN: Duration = Duration::from_secs(30);

/// A connection that was idle for longer is tested before its next statement: a firewall may have dropped it.
const TEST_AFTER: Duration = Duration::from_secs(5);

/// A condition for every write, which is always true. It makes the commit wait for the disk and the synchronous
/// standbys, whatever the role's settings are, and lets the warning of a cancelled wait through. With the
/// keepalives, the server releases the locks of a client that lost power in mid-statement.
pub(crate) const DURABLE: &str = "(SELECT set_config('client_min_messages', 'warning', true) || \
    set_config('tcp_keepalives_idle', '5', true) || set_config('tcp_keepalives_interval', '1', true) || \
    set_config('synchronous_commit', 'on', true)) IS NOT NULL";

/// The value of a parameter.
pub(crate) struct Value<'a>(pub(crate) Box<dyn ToSql + Send + Sync + 'a>, pub(crate) Type);

impl From<u64> for Value<'_> {
    fn from(number: u64) -> Self {
        Self(Box::new(number.cast_signed()), Type::INT8)
    }
}

/// A cluster ID.
impl From<u128> for Value<'_> {
    fn from(cluster: u128) -> Self {
        Self(Box::new(format!("{cluster:032x}")), Type::TEXT)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self(Box::new(text), Type::TEXT)
    }
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self(Box::new(bytes), Type::BYTEA)
    }
}

pub(crate) fn column<'a, T: FromSql<'a>>(row: &'a Row, name: &str) -> Result<T, DatabaseError> {
    row.try_get(name).map_err(|_| DatabaseError::Setup(format!("the column {name} differs from Leaseward's schema")))
}

pub(crate) fn number(row: &Row, name: &str) -> Result<u64, DatabaseError> {
    column(row, name).map(i64::cast_unsigned)
}

/// A cluster's tables, through one connection that is opened when it is needed.
///
/// Every method fails with [`DatabaseError`]. A dropped call closes the connection, and may still take effect.
pub struct Tables {
    pub(crate) database: Database,
    pub(crate) time_limit: Duration,
    /// See [`Self::set_attempt_timeout`].
    is_retried: bool,
    idle: Option<(Connection, Instant)>,
}

struct Connection {
    client: Client,
    host: usize,
    tls: MakeRustlsConnect,
    /// Whether the server may be unauthenticated. Such a connection ends with the node's exemption.
    is_exempt: bool,
    /// Ends with the reason why the connection closed, if it knows one.
    driver: AbortOnDropHandle<Option<DatabaseError>>,
}

impl Tables {
    /// Sets the timeout of statements, for a caller that retries. It is also the default timeout of a new connection,
    /// which then leaves a slow name lookup to the next attempt.
    pub fn set_attempt_timeout(&mut self, time_limit: Duration) {
        (self.time_limit, self.is_retried) = (time_limit, true);
    }

    /// Returns the tables of a database. `time_limit` is the timeout of each statement.
    #[must_use]
    pub fn new(database: Database, time_limit: Duration) -> Self {
        Self { database, time_limit, is_retried: false, idle: None }
    }

    /// Closes the connection, and makes the next one prefer another host.
    pub(crate) fn avoid_host(&mut self) {
        if let Some((connection, _)) = self.idle.take() {
            self.database.target.avoid(connection.host);
        }
    }

    async fn connection(&mut self) -> Result<Connection, DatabaseError> {
        let is_usable =
            |idle: &Connection| !idle.client.is_closed() && (!idle.is_exempt || exemption(&self.database).is_some());
        if let Some((idle, since)) = self.idle.take().filter(|(idle, _)| is_usable(idle)) {
            let time_limit = self.database.connects_within();
            if since.elapsed() < TEST_AFTER
                || matches!(timeout(time_limit, idle.client.batch_execute("")).await, Ok(Ok(())))
            {
                return Ok(idle);
            }
        }
        Box::pin(Connection::open(&self.database, self.is_retried.then_some(self.time_limit))).await
    }

    /// Runs a statement in which `@` stands for the schema. The box keeps other crates from compiling the driver again.
    pub(crate) fn query<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [Value<'_>],
    ) -> BoxFuture<'a, Result<Vec<Row>, DatabaseError>> {
        Box::pin(self.run_statement(sql, values))
    }

    async fn run_statement(&mut self, sql: &str, values: &[Value<'_>]) -> Result<Vec<Row>, DatabaseError> {
        modelled!(self, query());
        let connection = self.connection().await?;
        let sql = sql.replace('@', &format!("\"{}\"", self.database.schema));
        let values: Vec<_> = values.iter().map(|value| (&*value.0 as &(dyn ToSql + Sync), value.1.clone())).collect();

        match timeout(self.time_limit, connection.client.query_typed(&sql, &values)).await {
            Ok(Ok(rows)) => {
                self.idle = Some((connection, Instant::now()));
                Ok(rows)
            }
            Ok(Err(error)) if error.is_closed() => {
                Err(connection.driver.await.ok().flatten().unwrap_or_else(|| DatabaseError::from_driver(&error)))
            }
            Ok(Err(error)) => Err(DatabaseError::from_driver(&error)),
            Err(_) => {
                self.database.target.avoid(connection.host);
                spawn(timeout(self.database.connects_within(), connection.cancel()));
                Err(DatabaseError::Unavailable(format!("a statement timed out after {:?}", self.time_limit)))
            }
        }
    }
}

impl Connection {
    async fn open(database: &Database, attempt: Option<Duration>) -> Result<Self, DatabaseError> {
        let is_exempt = exemption(database).is_some();
        let ((client, mut connection, tls), host) = database.target.connect(attempt).await?;
        let driver = spawn(async move {
            loop {
                match poll_fn(|context| connection.poll_message(context)).await? {
                    // PostgreSQL reports success after this warning. Closing now keeps that from the caller. The source
                    // file identifies the warning: it has no code of its own, and its text is translated.
                    Ok(AsyncMessage::Notice(notice))
                        if notice.file().is_some_and(|file| file.ends_with("syncrep.c")) =>
                    {
                        let reason = format!("a commit may not be on the synchronous standby: {}", notice.message());
                        return Some(DatabaseError::Unavailable(reason));
                    }
                    Ok(_) => {}
                    Err(error) => return Some(DatabaseError::from_driver(&error)),
                }
            }
        });
        Ok(Self { client, host, tls, is_exempt, driver: AbortOnDropHandle::new(driver) })
    }

    async fn cancel(self) {
        self.client.cancel_token().cancel_query(self.tls).await.ok();
        // A pooler forwards the request only while the connection is open, so wait until the statement has ended.
        self.client.check_connection().await.ok();
    }
}
