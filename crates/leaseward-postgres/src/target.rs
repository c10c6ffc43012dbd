//! Connects to the primary.

use std::fmt;
use std::time::Duration;

use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Connection, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::DatabaseError;

/// An open connection, with the TLS settings that a cancel request needs.
pub(crate) type Connected =
    (Client, Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>, MakeRustlsConnect);

#[derive(Debug, Clone)]
pub(crate) struct Target(Config);

impl Target {
    pub(crate) fn parse(url: &str) -> Result<Self, DatabaseError> {
        let mut config: Config = url.parse().map_err(|_| DatabaseError::Setup("invalid database URL".into()))?;
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        Ok(Self(config))
    }

    pub(crate) fn connects_within(&self) -> Duration {
        self.0.get_connect_timeout().copied().unwrap_or(Duration::from_secs(2))
    }

    pub(crate) async fn connect(&self) -> Result<Connected, DatabaseError> {
        let roots = rustls::RootCertStore::empty();
        let tls =
            MakeRustlsConnect::new(rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
        let connected = tokio::time::timeout(self.connects_within(), self.0.connect(tls.clone())).await;
        let connected = connected.map_err(|_| DatabaseError::Unavailable("timed out connecting".into()))?;
        let (client, connection) = connected.map_err(|error| DatabaseError::of(&error))?;
        Ok((client, connection, tls))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "postgres:///{}", self.0.get_dbname().unwrap_or_default())
    }
}
