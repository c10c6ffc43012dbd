//! The entry point of the library: one handle for both remote and embedded clusters.

#[cfg(feature = "server")]
mod backups;
#[cfg(feature = "server")]
pub(crate) mod builder;
#[cfg(feature = "config")]
mod config;
#[cfg(feature = "server")]
mod embedded;
mod nodes;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use leaseward_raft_proto::net::connector::Connector;
use leaseward_raft_proto::net::transport::Transport;
use leaseward_raft_proto::tls::ClientTls;
use leaseward_raft_proto::tls::tokens::Secret;
use leaseward_state::lease::LeaseCommand;
use leaseward_state::{LeaseName, TimerName};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::OWNER_BYTES_MAX;
use crate::timer::{TimerRequest, Workers};
use crate::{Holder, HolderWatch, Kv, Singleton, SingletonHandle};

#[cfg(feature = "server")]
pub use self::backups::Backups;
#[cfg(feature = "server")]
pub use self::builder::Builder;
pub use self::nodes::Node;
pub use crate::client::acquire::LeaseRequest;

/// A handle to a cluster, from [`Cluster::connect`] or [`Cluster::builder`]. Clones share the connection.
///
/// Call [`Cluster::shutdown`] before the program exits. Without it, an embedded node stops in the background once the
/// last clone, and every [`LeaseRequest`], [`Lease`](crate::Lease) and [`ConfigWatch`](crate::ConfigWatch) created
/// from one, is dropped.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
    /// The node inside this program, if there is one.
    #[cfg(feature = "server")]
    node: Option<Arc<crate::voter::embedded::EmbeddedNode>>,
    name: String,
    workers: Workers,
    kv: Arc<OnceLock<Kv>>,
}

impl Cluster {
    /// Connects to a cluster on this machine and discovers its nodes. `addresses` is a comma-separated list of peer
    /// addresses (`host:port`).
    ///
    /// Connections are not encrypted, so other machines are refused; see [`Cluster::connect_tls`]. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Unknown`] if no node responds within 3 s; [`Error::Failed`] if a node rejects
    /// the client, or no address has that form.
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
        let tls = ClientTls::from_ca_file(ca_file.as_ref())?;
        let token = Secret(token.trim().to_owned());
        Self::connect_by(addresses, Connector::Program(tls, Some(token))).await
    }

    async fn connect_by(addresses: &str, connector: Connector) -> Result<Self> {
        let addresses = leaseward_state::value::peers(addresses)?;
        let client = Client::with_connector(addresses, connector);
        client.learn().await?;
        Ok(Self::with_client(client))
    }

    /// Wraps an existing client, without contacting the cluster.
    #[must_use]
    pub fn with_client(client: Client) -> Self {
        Self {
            client,
            #[cfg(feature = "server")]
            node: None,
            name: program_name(),
            workers: Workers::default(),
            kv: Arc::default(),
        }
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
    /// [`Error::Name`] for an invalid name, or as [`Cluster::nodes`].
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
    /// As [`Cluster::nodes`].
    pub async fn timers(&self) -> Result<Vec<TimerName>> {
        crate::timer::names(&self.client).await
    }

    /// Returns the key-value store, which etcd clients share.
    #[must_use]
    pub fn kv(&self) -> Kv {
        self.kv.get_or_init(|| Kv::new(&self.client)).clone()
    }

    /// Ends the wait after a restore or a recovery, during which programs get no leases, singletons or timer runs. By
    /// default that lasts a day. Without such a wait, the call does nothing.
    ///
    /// Stop every program that may hold a lease of the old cluster first, or a lease can have two holders. So do not
    /// call this at every start.
    ///
    /// # Errors
    /// As [`Client::write`]. A remote handle needs the role `operator`.
    pub async fn resume_leases(&self) -> Result<()> {
        self.client.write(LeaseCommand::EndRestoreWait.into()).await.map(drop)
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
        #[cfg(feature = "server")]
        if let Some(node) = &self.node {
            node.join().await;
        }
    }

    /// Waits until the embedded node has stopped, and returns why: `LW0631` after a fatal error such as a failed disk
    /// write, `LW0603` if the node was removed or its data can no longer be used, or `LW0630` after
    /// [`Cluster::shutdown`]. A remote handle waits for the shutdown. Cancel safe.
    ///
    /// After a fatal error, the handle and its leases keep working through the other nodes.
    pub async fn stopped(&self) -> Error {
        #[cfg(feature = "server")]
        if let Some(node) = &self.node {
            return node.stopped().await;
        }
        self.client.closed().cancelled().await;
        Error::shut_down()
    }
}

/// Like [`Cluster::with_client`], with a name that does not depend on the process ID.
#[cfg(feature = "server")]
pub(crate) fn named(client: Client, name: String) -> Cluster {
    Cluster { name, ..Cluster::with_client(client) }
}

/// Returns the file name of this program.
fn program() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    path.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned())).unwrap_or_else(|| "program".into())
}

/// Returns this program's default owner name, as `lease ls` shows it.
fn program_name() -> String {
    let program = program();
    let place = format!(" on {} (pid {})", rustix::system::uname().nodename().to_string_lossy(), std::process::id());
    // A long name of the program must not displace the host.
    format!("{}{place}", &program[..program.floor_char_boundary(OWNER_BYTES_MAX.saturating_sub(place.len()))])
}
