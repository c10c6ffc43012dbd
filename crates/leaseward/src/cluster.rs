//! The entry point of the library: one handle for both remote and embedded clusters.

mod builder;
mod embedded;
mod nodes;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::ClientTls;
use leaseward_raft::tls::tokens::Secret;
use leaseward_state::{LeaseName, TimerName};
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::config_watch::ConfigWatch;
use crate::error::{Error, Result};
use crate::timer::{TimerRequest, Workers};
use crate::voter::embedded::EmbeddedNode;
use crate::{Holder, HolderWatch, PublishRequest, SetName, Singleton, SingletonHandle};

pub use self::builder::Builder;
pub use self::nodes::Node;
pub use crate::client::acquire::LeaseRequest;

/// A handle to a cluster, from [`Cluster::connect`] or [`Cluster::builder`]. Clones share the connection.
///
/// Call [`Cluster::shutdown`] before the program exits. Without it, an embedded node stops in the background once the
/// last clone, and every [`LeaseRequest`], [`Lease`](crate::Lease) and [`ConfigWatch`] created from one, is dropped.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
    /// The node inside this program, if there is one.
    node: Option<Arc<EmbeddedNode>>,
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
        Ok(Self { client, node: None, name: program_name(), workers: Workers::default() })
    }

    /// Wraps an existing client, without contacting the cluster.
    #[must_use]
    pub fn with_client(client: Client) -> Self {
        Self { client, node: None, name: program_name(), workers: Workers::default() }
    }

    /// Builds a request for the named lease. Nothing is sent until you call a method such as [`LeaseRequest::acquire`].
    ///
    /// # Errors
    /// [`Error::Name`] if `name` is not a valid lease name.
    pub fn lease(&self, name: impl Into<String>) -> Result<LeaseRequest> {
        Ok(LeaseRequest::new(self.client.clone(), LeaseName::new(name)?, self.name.clone()))
    }

    /// Returns the holder of a lease, or `None` if it is free or in its lock delay. The read is linearizable. Cancel
    /// safe.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid name, `LW0107` if no node supports feature level 19, or as [`Client::ask`].
    pub async fn holder(&self, lease: &str) -> Result<Option<Holder>> {
        Holder::read(&self.client, LeaseName::new(lease)?).await
    }

    /// Reads the holder of a lease, and watches it for changes. Cancel safe.
    ///
    /// # Errors
    /// As [`Cluster::holder`].
    pub async fn watch_holder(&self, lease: &str) -> Result<HolderWatch> {
        HolderWatch::start(&self.client, LeaseName::new(lease)?).await
    }

    /// Runs `singleton` whenever this program holds the lease `name`. [`LeaseRequest::singleton`] also takes a TTL and
    /// the other options. [`SingletonHandle::ended`] reports an invalid name.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn singleton(&self, name: impl Into<String>, singleton: impl Singleton) -> SingletonHandle {
        SingletonHandle::start(&self.client, self.lease(name), singleton)
    }

    /// Builds a request to publish a version of the config set `set`.
    ///
    /// # Errors
    /// [`Error::Name`] if `set` is not a valid set name.
    pub fn publish(&self, set: &str) -> Result<PublishRequest> {
        Ok(PublishRequest::new(&self.client, SetName::new(set)?, self.name.clone()))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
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

    /// Shuts down this handle, its clones and everything created from them:
    ///
    /// 1. Waiting requests and watches fail with `LW0630`. Singletons and timer runs get 5 s to stop.
    /// 2. The remaining leases are lost, with [`LostReason::ShutDown`](crate::LostReason::ShutDown).
    /// 3. A lease is released when it is dropped, or when its stop budget has passed and no
    ///    [`Lease::hold`](crate::Lease::hold) runs. The default budget is at most 1 s here. A lease that needs more
    ///    than 5 s, or finds no quorum for 3 s, is left to expire.
    /// 4. An embedded node transfers its leadership, stops, and frees its threads, port and data directory. It remains
    ///    a member of the cluster.
    ///
    /// Later requests fail with `LW0630`. Every call waits for the same shutdown.
    ///
    /// # Cancel safety
    /// Once begun, the shutdown continues in the background.
    pub async fn shutdown(&self) {
        self.client.shut_down().await;
        if let Some(node) = &self.node {
            node.join().await;
        }
    }

    /// Waits until the embedded node has stopped, and returns why: `LW0631` after a fatal error such as a failed disk
    /// write, or `LW0630` after [`Cluster::shutdown`]. A remote handle waits for the shutdown. Cancel safe.
    ///
    /// After a fatal error, the handle and its leases keep working through the other nodes.
    pub async fn stopped(&self) -> Error {
        if let Some(node) = &self.node {
            return node.stopped().await;
        }
        self.client.closed().cancelled().await;
        Error::shut_down()
    }
}

/// Returns the file name of this program.
fn program() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    path.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned())).unwrap_or_else(|| "program".into())
}

/// What this program calls itself in `lease ls`.
fn program_name() -> String {
    format!("{} (pid {})", program(), std::process::id())
}
