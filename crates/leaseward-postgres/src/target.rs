//! Connects to the primary among the hosts of a URL.
//!
//! Invariants:
//! - No text from this module contains the password, also not for an invalid URL.
//! - The hosts are tried concurrently, so a dead one does not lengthen an outage.

mod password;
mod tls;
mod url;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Connection, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use self::url::Options;
use crate::error::DatabaseError;

/// The default of `connect_timeout`.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// Each host has this head start over the next one.
const HEAD_START: Duration = Duration::from_millis(50);

/// An open connection, with the TLS settings that a cancel request needs.
pub(crate) type Connected =
    (Client, Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>, MakeRustlsConnect);

#[derive(Clone)]
pub(crate) struct Target {
    options: Options,
    /// A host name, an address or a socket directory, with its port.
    hosts: Vec<(String, u16)>,
    within: Duration,
    /// The host that is tried first, shared by all connections.
    first: Arc<AtomicUsize>,
    pub(crate) password_file: Option<PathBuf>,
}

impl Target {
    pub(crate) fn parse(url: &str) -> Result<Self, DatabaseError> {
        let options = Options::parse(url)?;
        tls::mode(&options)?;
        let within = options.config()?.get_connect_timeout().copied().unwrap_or(CONNECT_WITHIN);
        Ok(Self {
            hosts: options.hosts()?,
            options,
            within: within.min(Duration::from_secs(3600)),
            first: Arc::default(),
            password_file: None,
        })
    }

    pub(crate) fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key)
    }

    pub(crate) fn connects_within(&self) -> Duration {
        self.within
    }

    /// Tries another host first from now on. A deposed primary may accept connections, but complete no commit.
    pub(crate) fn avoid(&self, host: usize) {
        self.first.store(host + 1, Ordering::Relaxed);
    }

    /// Returns a connection, and the number of its host.
    pub(crate) async fn connect(&self) -> Result<(Connected, usize), DatabaseError> {
        let (deadline, first) = (Instant::now() + self.within, self.first.load(Ordering::Relaxed));
        let attempt = |turn: usize| async move {
            if turn > 0 {
                sleep(HEAD_START * turn as u32).await;
            }
            let host = (first + turn) % self.hosts.len();
            let timed_out = DatabaseError::Unavailable(format!("timed out after {:?}", self.within));
            (host, timeout_at(deadline, self.connect_to(self.hosts[host].clone())).await.unwrap_or(Err(timed_out)))
        };
        let mut attempts: FuturesUnordered<_> = (0..self.hosts.len()).map(attempt).collect();
        let (mut reasons, mut is_setup) = (Vec::new(), true);
        while let Some((host, outcome)) = attempts.next().await {
            match outcome {
                Ok(connected) => {
                    self.first.store(host, Ordering::Relaxed);
                    return Ok((connected, host));
                }
                Err(error) => {
                    is_setup &= matches!(error, DatabaseError::Setup(_));
                    reasons.push(format!("{}: {error}", address(&self.hosts[host])));
                }
            }
        }
        let why = format!("cannot connect to the database at {}", reasons.join("; at "));
        Err(if is_setup { DatabaseError::Setup(why) } else { DatabaseError::Unavailable(why) })
    }

    /// Tries all addresses of a host at once.
    async fn connect_to(&self, (host, port): (String, u16)) -> Result<Connected, DatabaseError> {
        let (target, name) = (self.clone(), host.clone());
        let prepared = tokio::task::spawn_blocking(move || target.prepare(&name, port)).await;
        let (config, tls) = prepared.map_err(|error| DatabaseError::Unavailable(error.to_string()))??;
        let mut configs = Vec::new();
        if !host.starts_with('/') {
            let addresses = tokio::net::lookup_host((host, port))
                .await
                .map_err(|error| DatabaseError::Unavailable(error.to_string()))?;
            configs.extend(addresses.map(|address| config.clone().hostaddr(address.ip()).clone()));
        }
        if configs.is_empty() {
            configs.push(config);
        }
        let attempts: Vec<_> = configs.iter().map(|config| Box::pin(config.connect(tls.clone()))).collect();
        let ((client, connection), _) = select_ok(attempts).await.map_err(|error| DatabaseError::of_connect(&error))?;
        Ok((client, connection, tls))
    }

    /// Reads the password and the certificates for each connection.
    fn prepare(&self, host: &str, port: u16) -> Result<(Config, MakeRustlsConnect), DatabaseError> {
        let mut config = self.options.config()?;
        config.host(host).port(port).target_session_attrs(TargetSessionAttrs::ReadWrite);
        config.ssl_mode(if host.starts_with('/') { SslMode::Disable } else { tls::mode(&self.options)? });
        if let Some(password) = password::find(self.password_file.as_deref(), &self.options, host, port)? {
            config.password(password);
        }
        Ok((config, tls::connector(&self.options)?))
    }
}

fn address((host, port): &(String, u16)) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{}:{port}", url::encode(host)) }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<_> = self.hosts.iter().map(address).collect();
        let (user, name) = (url::encode(self.options.user()), url::encode(self.options.database()));
        write!(formatter, "postgres://{user}@{}/{name}{}", hosts.join(","), self.options.query())
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_forms_are_read_and_printed_without_the_password() {
        for (url, printed, password) in [
            ("postgres://u@h", "u@h:5432/u", None),
            ("\u{feff} postgresql://u:p%2F+@w@a,[::1]:6,c:7/d\r\n", "u@a:5432,[::1]:6,c:7/d", Some("p/+@w")),
            ("jdbc:postgresql://h/d?user=u&password=p&ssl=true", "u@h:5432/d?sslmode=verify-full", Some("p")),
            ("postgres:///d?host=/run/pg&user=u%40x&port=6", "u%40x@%2Frun%2Fpg:6/d", None),
            (r"host=a,b port = 6 user=u password='p \'w' sslmode=require", "u@a:6,b:6/u?sslmode=require", Some("p 'w")),
            ("postgres://u@h/d?target_session_attrs=primary&sslrootcert=/a", "u@h:5432/d?sslrootcert=/a", None),
        ] {
            let target = Target::parse(url).unwrap();
            assert_eq!(format!("{target:?}"), format!("postgres://{printed}"));
            assert_eq!(target.options.get("password"), password);
            assert_eq!(Target::parse(&target.to_string()).unwrap().to_string(), target.to_string());
        }
    }

    #[test]
    fn an_invalid_url_is_explained_without_quoting_the_password() {
        for (url, cause) in [
            ("postgres://u:1/secret@h/d", "percent-encode"),
            ("postgres://u:a?secret=@h/d", "percent-encode"),
            ("postgres://u:secret/d?user=u", "port"),
            ("postgres://u:secret:5432/d?user=u", "host"),
            ("mysql://u:secret@h/d?a=b", "postgres://"),
            ("u:secret@h/d?a=b", "postgres://"),
            ("host=h user=u password=my secret=x", "unsupported"),
            ("host=h user=u password='secret", "quote"),
            ("postgres://u:secret@h?sslmod=require", "sslmod"),
            ("postgres://u:secret@h?sslmode=on", "verify-full"),
            ("postgres://u:secret@h?connect_timeout=x", "connect_timeout"),
            ("postgres://u:secret@h?target_session_attrs=standby", "primary"),
            ("postgres://u:secret@/d", "host"),
            ("postgres://h/d?password=secret", "user"),
        ] {
            let why = Target::parse(url).expect_err(url).to_string();
            assert!(why.contains(cause) && !why.contains("secret"), "{url}: {why}");
        }
    }
}
