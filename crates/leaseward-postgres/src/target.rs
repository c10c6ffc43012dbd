//! Connects to the primary among the hosts of a URL.
//!
//! Invariants:
//! - No text from this module contains the password, also not for an invalid URL.
//! - The hosts are tried concurrently, so a dead one does not lengthen an outage.

mod authentication;
mod certificate;
mod environment;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod password;
mod resolver;
mod tls;
mod url;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use leaseward_os::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Connection, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use self::authentication::Authentication;
use self::certificate::Expiry;
use self::environment::{DefaultOption, Environment};
use self::resolver::Resolver;
use self::tls::ExpirySlot;
use self::url::{Host, Options};
use crate::error::{DatabaseError, tls_error};

/// The default of `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A longer `connect_timeout` is reduced to this.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The longest lookup with the defaults of resolv.conf: two attempts of 5 s at each of three servers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Each host has this head start over the next one.
const HEAD_START: Duration = Duration::from_millis(50);

/// An open connection, with the TLS settings that a cancel request needs.
pub(crate) type Connected =
    (Client, Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>, MakeRustlsConnect);

/// A failed attempt to connect, with the server's code if the server refused.
type Failure = (DatabaseError, Option<SqlState>);

#[derive(Clone)]
pub(crate) struct Target {
    options: Options,
    pub(crate) defaults: Vec<DefaultOption>,
    hosts: Vec<Host>,
    pub(crate) resolver: Arc<Resolver>,
    /// The first expiry among the certificates of the last connection.
    expiry: ExpirySlot,
    /// The URL's `connect_timeout` option, if it is set.
    connect_timeout: Option<Duration>,
    /// The host that is tried first, shared by all connections.
    first: Arc<AtomicUsize>,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) authentication: Arc<Authentication>,
}

/// Returns the URL with the options that libpq would take from this process's environment, and their sources.
///
/// # Errors
/// If the URL is invalid, or one of those options is not supported.
pub fn complete_url(url: &str) -> Result<(String, Vec<String>), DatabaseError> {
    let defaults = Environment::from_process().complete(&mut Options::parse(url)?, true)?;
    let url =
        defaults.iter().fold(url.to_owned(), |url, default| url::with_option(&url, default.option, &default.value));
    Ok((url, defaults.into_iter().map(|default| default.source).collect()))
}

impl Target {
    pub(crate) fn parse(url: &str) -> Result<Self, DatabaseError> {
        Self::parse_in(url, &Environment::from_process())
    }

    fn parse_in(url: &str, environment: &Environment) -> Result<Self, DatabaseError> {
        let mut options = Options::parse(url)?;
        let defaults = environment.complete(&mut options, false)?;
        let sources: Vec<_> =
            defaults.iter().filter(|default| default.applies).map(|default| default.source.clone()).collect();
        Self::new(options, defaults).map_err(|error| match sources[..] {
            [] => error,
            _ => DatabaseError::Setup(format!("{error} (with options from {})", sources.join(", "))),
        })
    }

    fn new(options: Options, defaults: Vec<DefaultOption>) -> Result<Self, DatabaseError> {
        tls::mode(&options)?;
        let time_limit = options.config()?.get_connect_timeout().copied();
        let hosts = options.hosts()?;
        let dns_hosts = hosts.iter().filter(|host| host.address.is_none() && !host.is_socket());
        Ok(Self {
            resolver: Resolver::new(dns_hosts.map(|host| host.name.clone()), resolver::system),
            hosts,
            options,
            defaults,
            expiry: Arc::default(),
            connect_timeout: time_limit.map(|time_limit| time_limit.min(CONNECT_TIMEOUT_MAX)),
            first: Arc::default(),
            password_file: None,
            authentication: Arc::default(),
        })
    }

    pub(crate) fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key)
    }

    pub(crate) fn connects_within(&self) -> Duration {
        self.connect_timeout.unwrap_or(CONNECT_TIMEOUT)
    }

    pub(crate) fn has_several_hosts(&self) -> bool {
        self.hosts.len() > 1
    }

    pub(crate) fn expiry(&self) -> Option<Expiry> {
        self.expiry.lock().expect("lock is not poisoned").clone()
    }

    /// Tries another host first from now on. A deposed primary may accept connections, but complete no commit.
    pub(crate) fn avoid(&self, host: usize) {
        self.first.store(host + 1, Ordering::Relaxed);
    }

    /// Returns a connection, and the number of its host. A caller that retries gives the timeout of its attempts, which
    /// includes the name lookup. For other callers, the timeout starts after the lookup.
    pub(crate) async fn connect(&self, retry_after: Option<Duration>) -> Result<(Connected, usize), DatabaseError> {
        let (began, first) = (Instant::now(), self.first.load(Ordering::Relaxed));
        let time_limit = self.connect_timeout.unwrap_or(CONNECT_TIMEOUT.max(retry_after.unwrap_or_default()));
        self.resolver.refresh();

        let attempt = |position: usize| async move {
            if position > 0 {
                sleep(HEAD_START * position as u32).await;
            }
            let host = (first + position) % self.hosts.len();
            let connect = async {
                let host = &self.hosts[host];
                let addresses = self.addresses(host, retry_after.map_or(RESOLVE_TIMEOUT, |_| time_limit)).await?;
                let deadline = retry_after.map_or_else(Instant::now, |_| began) + time_limit;
                let timed_out = DatabaseError::Unavailable(format!("timed out after {time_limit:?}"));
                timeout_at(deadline, self.connect_to(host, addresses)).await.unwrap_or(Err(timed_out))
            };
            (host, connect.await)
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

        // The setup is at fault only if every host says so. Otherwise a retry may succeed.
        let reason = format!("cannot connect to the database at {}", reasons.join("; at "));
        Err(if is_setup { DatabaseError::Setup(reason) } else { DatabaseError::Unavailable(reason) })
    }

    /// A socket has no address.
    async fn addresses(&self, host: &Host, time_limit: Duration) -> Result<Vec<IpAddr>, DatabaseError> {
        match host.address {
            None if !host.is_socket() => self.resolver.addresses(&host.name, time_limit).await,
            address => Ok(Vec::from_iter(address)),
        }
    }

    async fn connect_to(&self, host: &Host, addresses: Vec<IpAddr>) -> Result<Connected, DatabaseError> {
        if self.must_authenticate(&addresses) {
            return self.connect_authenticated(host, &addresses).await;
        }
        self.attempt(host, &addresses).await.map_err(|(error, _)| error)
    }

    /// Tries all addresses of a host at once.
    async fn attempt(&self, host: &Host, addresses: &[IpAddr]) -> Result<Connected, Failure> {
        let expiry = ExpirySlot::default();
        let (target, owned_host, slot) = (self.clone(), host.clone(), Arc::clone(&expiry));
        let prepared = spawn_blocking(move || target.prepare(&owned_host, slot)).await;
        let prepared = prepared.unwrap_or_else(|error| Err(DatabaseError::Unavailable(error.to_string())));
        let (config, tls) = prepared.map_err(|error| (error, None))?;

        let mut configs: Vec<_> = addresses.iter().map(|ip| config.clone().hostaddr(*ip).clone()).collect();
        if configs.is_empty() {
            configs.push(config);
        }
        let attempts: Vec<_> =
            configs.into_iter().map(|config| Box::pin(self.negotiate(config, tls.clone()))).collect();
        let (connected, _) = select_ok(attempts).await?;
        *self.expiry.lock().expect("lock is not poisoned") = expiry.lock().expect("lock is not poisoned").take();
        Ok(connected)
    }

    /// Connects to one address, with the second attempt of `allow` and `prefer`. Unlike in libpq, neither a wrong
    /// password nor a failed verification leads to plaintext.
    async fn negotiate(&self, mut config: Config, tls: MakeRustlsConnect) -> Result<Connected, Failure> {
        let error = match config.connect(tls.clone()).await {
            Ok((client, connection)) => return Ok((client, connection, tls)),
            Err(error) => error,
        };

        let first = DatabaseError::from_connect_error(&error);
        let refuses_tls = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
            || tls_error(&error).is_some() && self.option("sslrootcert").is_none();
        let (mode, description) = match config.get_ssl_mode() {
            SslMode::Prefer if refuses_tls => (SslMode::Disable, "without"),
            _ if self.option("sslmode") == Some("allow") => (SslMode::Prefer, "with"),
            _ => return Err((first, error.code().cloned())),
        };

        match config
            .ssl_mode(mode)
            .connect(tls.clone())
            .await
            .map_err(|error| DatabaseError::from_connect_error(&error))
        {
            Ok((client, connection)) => Ok((client, connection, tls)),
            Err(second @ DatabaseError::Setup(_)) if second != first => {
                Err((DatabaseError::Setup(format!("{first}; {description} TLS: {second}")), None))
            }
            Err(second) => Err((second, None)),
        }
    }

    /// Reads the password and the certificates for each connection.
    fn prepare(&self, host: &Host, expiry: ExpirySlot) -> Result<(Config, MakeRustlsConnect), DatabaseError> {
        let mut config = self.options.config()?;
        let may_use_tls = !host.is_socket() && self.option("sslmode") != Some("disable");
        config.host(&host.name).port(host.port).target_session_attrs(TargetSessionAttrs::ReadWrite);
        config.ssl_mode(if may_use_tls { tls::mode(&self.options)? } else { SslMode::Disable });
        if let Some(password) = password::find(self.password_file.as_deref(), &self.options, &host.name, host.port)? {
            config.password(password);
        }
        Ok((config, tls::connector(&self.options, may_use_tls, expiry)?))
    }
}

fn address(Host { name: host, port, .. }: &Host) -> String {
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

    fn parse(url: &str) -> Result<Target, DatabaseError> {
        Target::parse_in(url, &Environment::default())
    }

    #[test]
    fn keepalives_start_within_a_minute_unless_the_url_decides() {
        let keepalive_config = |more: &str| {
            let config = parse(&format!("host=h user=u {more}")).unwrap().options.config().unwrap();
            (config.get_keepalives_idle().as_secs(), config.get_keepalives_retries())
        };
        assert_eq!(keepalive_config(""), (30, Some(6)));
        assert_eq!(keepalive_config("keepalives_idle=7 keepalives_count=2"), (7, Some(2)));
        assert_eq!(keepalive_config("keepalives_idle=0 keepalives_count=0"), (7_200, None));
    }

    #[test]
    fn usual_forms_are_read_and_printed_without_the_password() {
        for (url, printed, password) in [
            ("postgres://u@h", "u@h:5432/u", None),
            ("postgresql://u@%2Fvar%2Flib/d?%70ort=6", "u@%2Fvar%2Flib:6/d", None),
            ("hostaddr=127.0.0.1 user=u requiressl=1", "u@127.0.0.1:5432/u?hostaddr=127.0.0.1&sslmode=require", None),
            ("postgres://u@h?gssencmode=disable", "u@h:5432/u?gssencmode=disable", None),
            (" postgresql://u:p%2F+@w@a,[::1]:6,c:7/d\r\n", "u@a:5432,[::1]:6,c:7/d", Some("p/+@w")),
            ("jdbc:postgresql://h/d?user=u&password=p&ssl=true", "u@h:5432/d?sslmode=verify-full", Some("p")),
            ("postgres:///d?host=/run/pg&user=u%40x&port=6", "u%40x@%2Frun%2Fpg:6/d", None),
            (r"host=a,b port = 6 user=u password='p \'w' sslmode=require", "u@a:6,b:6/u?sslmode=require", Some("p 'w")),
            ("postgres://u@h/d?target_session_attrs=primary&sslrootcert=/a", "u@h:5432/d?sslrootcert=/a", None),
        ] {
            let target = parse(url).unwrap();
            assert_eq!(format!("{target:?}"), format!("postgres://{printed}"));
            assert_eq!(target.options.get("password"), password);
            let added = parse(&url::with_option(url, "options", r"-c a='\ &@")).unwrap();
            assert_eq!((added.option("options"), added.option("password")), (Some(r"-c a='\ &@"), password));
            assert_eq!(parse(&target.to_string()).unwrap().to_string(), target.to_string());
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
            ("postgres://u:secret@h?gssencmode=require", "GSSAPI"),
            ("postgres://u@h?sslpassword=secret", "openssl pkey"),
            ("postgres://u:secret@h?sslcrl=/a", "revocation"),
            ("postgres://u:secret@h?ssl_max_protocol_version=TLSv1.1", "TLSv1.2"),
            ("postgres://u:secret@a,b?hostaddr=127.0.0.1", "each host"),
            ("host=@a user=u", "abstract"),
            ("service=a", "service files"),
            ("postgres://h/d?password=secret", "user"),
        ] {
            let reason = parse(url).expect_err(url).to_string();
            assert!(reason.contains(cause) && !reason.contains("secret"), "{url}: {reason}");
        }
    }
}
