//! The entry point of the library: one handle for both remote and embedded clusters.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::tls::{ClientTls, Tls, TlsFiles};
use leaseward_raft::{Settings, Start, StartOptions};
use leaseward_state::{Code, LeaseName, TimerName};
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::config_watch::ConfigWatch;
use crate::error::{Error, Result};
use crate::limits::PROMISED_FOR;
use crate::timer::{TimerRequest, Workers};
use crate::voter::Voter;

pub use crate::client::acquire::LeaseRequest;

/// A handle to a cluster, from [`Cluster::connect`] or [`Cluster::builder`]. Clones share the connection.
///
/// An embedded node runs until the last clone, and every [`LeaseRequest`], [`Lease`](crate::Lease) and [`ConfigWatch`] created from
/// one, is dropped.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
    /// The voter inside this program, if there is one.
    voter: Option<Arc<Voter>>,
    name: String,
    workers: Workers,
}

impl Cluster {
    /// Connects to a cluster on this machine and discovers its nodes. `addresses` is a comma-separated list of peer
    /// addresses (`host:port`).
    ///
    /// Connections are not encrypted, so other machines are refused; see [`Cluster::connect_tls`]. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Unknown`] if no node responds within 3 s; [`Error::Failed`] if a node rejects
    /// the client.
    pub async fn connect(addresses: &str) -> Result<Self> {
        Self::connect_by(addresses, Transport::PlainLoopback.into()).await
    }

    /// Like [`Cluster::connect`], but allows other machines. Use it only on a trusted network: any host there can read
    /// the traffic and send requests to the peer port.
    ///
    /// # Errors
    /// As [`Cluster::connect`].
    pub async fn connect_plain(addresses: &str) -> Result<Self> {
        Self::connect_by(addresses, Transport::PlainAnywhere.into()).await
    }

    /// Like [`Cluster::connect`], over TLS to any machine. `ca_file` holds the cluster's CA certificate in PEM format,
    /// and `token` is an access token, whose roles decide what the program may do.
    ///
    /// ```no_run
    /// # async fn program() -> Result<(), Box<dyn std::error::Error>> {
    /// let token = std::fs::read_to_string("/etc/myapp/leaseward.token")?;
    /// let cluster = leaseward::Cluster::connect_tls("10.0.0.11:7421", "/etc/myapp/ca.pem", &token).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Cluster::connect`], with `LW0420` for a wrong CA and `LW0401` for an invalid token.
    pub async fn connect_tls(addresses: &str, ca_file: impl AsRef<Path>, token: &str) -> Result<Self> {
        let (tls, token) = (ClientTls::from_ca_file(ca_file.as_ref())?, Secret(token.trim().to_owned()));
        Self::connect_by(addresses, Connector::Program(tls, Some(token))).await
    }

    async fn connect_by(addresses: &str, connector: Connector) -> Result<Self> {
        let addresses = addresses.split(',').map(|address| address.trim().to_owned()).collect();
        let client = Client::with_connector(addresses, connector);
        client.learn().await?;
        Ok(Self { client, voter: None, name: program_name(), workers: Workers::default() })
    }

    /// Returns a builder for a node embedded in this process.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Wraps an existing client, without contacting the cluster.
    #[must_use]
    pub fn with_client(client: Client) -> Self {
        Self { client, voter: None, name: program_name(), workers: Workers::default() }
    }

    /// Builds a request for the named lease. Nothing is sent until you call a method such as [`LeaseRequest::acquire`].
    ///
    /// # Errors
    /// [`Error::Name`] if `name` is not a valid lease name.
    pub fn lease(&self, name: impl Into<String>) -> Result<LeaseRequest> {
        Ok(LeaseRequest::new(self.client.clone(), LeaseName::new(name)?, self.name.clone()))
    }

    /// Loads `file` from the config set `set`, parses it as `T`, and watches it for changes. The extension selects the
    /// format: `.toml` or `.json`.
    ///
    /// The program appears in `leaseward config monitor`. The initial version counts as applied unless the program
    /// rejects it.
    ///
    /// Programs get the file as published, without overlays. During a rollout they stay on the previous version. A pin
    /// of all members applies to them; a pin of one machine does not.
    ///
    /// ```no_run
    /// # #[derive(Debug, serde::Deserialize)] struct Limits { max: u32 }
    /// # fn apply(_: &Limits) -> Result<(), String> { Ok(()) }
    /// # async fn program() -> leaseward::Result<()> {
    /// let cluster = leaseward::Cluster::connect("127.0.0.1:7421,127.0.0.1:7423,127.0.0.1:7425").await?;
    /// let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
    /// let mut new = limits.current().clone();
    /// loop {
    ///     let reported = match apply(&new.value) {
    ///         Ok(()) => limits.applied(new.version).await,         // green in the sync monitor
    ///         Err(why) => limits.rejected(new.version, why).await, // red, with this text
    ///     };
    ///     reported.ok(); // during an outage, the report is retried in the background
    ///     new = limits.changed().await?; // only versions that parse arrive here
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] with:
    /// - `LW0101` if the path is invalid or the extension is unsupported.
    /// - `LW0404` if the set or file does not exist, or no version has finished rolling out.
    /// - `LW0808` if the file exceeds [`crate::limits::CONFIG_FILE_BYTES_MAX`].
    /// - `LW0814` if the set uses templates or a key.
    /// - `LW0815` if the file does not parse or is not a regular file.
    ///
    /// A version rejected this way shows in the monitor for 10 s, and stays in the event history.
    ///
    /// [`Error::Name`] for an invalid set name. [`Error::Unavailable`], [`Error::Unknown`] or [`Error::Failed`] if the
    /// cluster cannot supply the file.
    ///
    /// # Cancel safety
    /// Cancel safe: no watch is started.
    pub async fn config<T: DeserializeOwned>(&self, set: &str, file: &str) -> Result<ConfigWatch<T>> {
        ConfigWatch::start(&self.client, &self.name, set, file).await
    }

    /// Builds a request for the named timer.
    ///
    /// ```no_run
    /// # async fn program(cluster: leaseward::Cluster) -> leaseward::Result<()> {
    /// let nightly = cluster.timer("invoices/nightly").cron("0 3 * * *").time_zone("Asia/Tokyo");
    /// nightly.run(|run| async move {
    ///     println!("{} attempt {} token {}", run.id, run.attempt, run.token);
    ///     Ok(())
    /// })
    /// .await
    /// # }
    /// ```
    pub fn timer(&self, name: impl Into<String>) -> TimerRequest {
        TimerRequest::new(self.client.clone(), self.workers.clone(), self.name.clone(), name.into())
    }

    /// Returns the names of all timers.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub async fn timers(&self) -> Result<Vec<TimerName>> {
        crate::timer::names(&self.client).await
    }

    /// Returns the underlying client of the peer protocol.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the embedded voter, if this handle came from [`Builder::start`].
    #[must_use]
    pub fn voter(&self) -> Option<&Arc<Voter>> {
        self.voter.as_ref()
    }
}

/// What this program calls itself in `lease ls`.
fn program_name() -> String {
    let program = std::env::args_os().next().map(PathBuf::from);
    let name = program.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
    format!("{} (pid {})", name.unwrap_or_else(|| "program".into()), std::process::id())
}

/// Configures and starts an embedded node. [`Builder::data_dir`] and [`Builder::listen`] are required.
#[derive(Debug, Clone, Default)]
pub struct Builder {
    name: Option<String>,
    data: Option<PathBuf>,
    listen: Option<SocketAddr>,
    advertise: Option<String>,
    peers: Vec<String>,
    fast: bool,
    plain: bool,
    tls: Option<PathBuf>,
}

impl Builder {
    /// Sets the node's name, which is also the default owner of its leases. Default: the program's name and process ID.
    #[must_use]
    pub fn node(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the node's data directory. Required.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.data = Some(path.into());
        self
    }

    /// Sets the address on which the node listens for peers and clients. Required.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the address (`host:port`) at which other nodes reach this one. Default: the listen address. Required if
    /// that is a wildcard such as `0.0.0.0`.
    #[must_use]
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets the peer addresses (`host:port`) of the cluster to join. Without peers, a new node bootstraps its own
    /// cluster.
    #[must_use]
    pub fn peers<S: Into<String>>(mut self, peers: impl IntoIterator<Item = S>) -> Self {
        self.peers = peers.into_iter().map(Into::into).collect();
        self
    }

    /// Uses short Raft timeouts, for low-latency networks and tests: a 50 ms heartbeat and a 200 to 400 ms election
    /// timeout.
    #[must_use]
    pub fn fast(mut self) -> Self {
        self.fast = true;
        self
    }

    /// Allows unencrypted connections with other machines. See [`Cluster::connect_plain`] for the risk.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.plain = true;
        self
    }

    /// Uses mutual TLS, with `ca.pem`, `cert.pem` and `key.pem` from this directory. Get them from
    /// [`Applicant::enrol`](crate::client::enrolment::Applicant::enrol) or from your own CA. The node's name defaults to
    /// the one in the certificate.
    #[must_use]
    pub fn tls(mut self, dir: impl Into<PathBuf>) -> Self {
        self.tls = Some(dir.into());
        self
    }

    /// Starts the node and waits until it participates in the cluster. A joining node keeps retrying, since its peers
    /// may also be starting.
    ///
    /// # Errors
    /// [`Error::Start`], with a code such as `LW0104` if a required setting is missing, or `LW0603` if the data
    /// directory was rolled back or copied.
    pub async fn start(self) -> Result<Cluster> {
        let missing =
            |what: &str| Error::Start { code: Code::BadValue.into(), why: format!("the builder needs {what}") };
        let listen = self.listen.ok_or_else(|| missing("listen()"))?;
        let data = self.data.ok_or_else(|| missing("data_dir()"))?;
        let mut options = StartOptions::default();
        options.tls = self.tls.map(|dir| Tls::open(TlsFiles::in_dir(dir), self.plain)).transpose()?;
        let own = options.tls.as_ref().map(Tls::enrolled).transpose()?;
        let name = self.name.or(own.map(|own| own.certificate.subject.name.to_string())).unwrap_or_else(program_name);
        let mut settings = Settings::new(name.clone(), data, listen);
        match self.advertise {
            Some(address) => settings.advertise = address,
            None if listen.ip().is_unspecified() => {
                return Err(missing("advertise(), because listen() is a wildcard address"));
            }
            None => {}
        }
        let transport = if self.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback };
        settings.transport = transport;
        if self.fast {
            settings.timing = leaseward_raft::Timing::fast();
        }
        let start = if self.peers.is_empty() {
            Start::Bootstrap
        } else {
            Start::Join { addresses: self.peers.clone(), replace: false }
        };
        let address = settings.advertise.clone();
        let connector = options.tls.clone().map_or(transport.into(), |tls| Connector::Migrating(transport, tls));
        let voter = Voter::start_with(settings, start, options, PROMISED_FOR).await?;
        if let Err(why) = voter.replica().ready_or_kept_out().await {
            voter.stop().await;
            return Err(Error::Start { code: Code::Quarantined.into(), why });
        }
        let mut addresses = vec![address];
        addresses.extend(self.peers);
        let (client, voter) = (Client::with_connector(addresses, connector), Arc::new(voter));
        client.keep(Some(voter.clone()));
        Ok(Cluster { client, voter: Some(voter), name, workers: Workers::default() })
    }
}
