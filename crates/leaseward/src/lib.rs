//! Exclusive leases with fencing tokens, server failover and versioned config, on embedded Raft.
//!
//! Use this crate to connect a Rust program to a Leaseward cluster, or to run a cluster node inside the program.
//! Either way, start with [`Cluster`]. The `leaseward` binary is built on this crate.
//!
//! The crate needs Linux and a Tokio runtime. It logs through `tracing` and installs no subscriber. It ignores the
//! CLI's `LEASEWARD_*` environment variables, but honours `TMPDIR` for temporary files and `TZDIR` for time zones.
//!
//! # Hold a lease
//!
//! A lease has at most one holder at a time. It is renewed in the background, and expires after its time to live (TTL)
//! if the holder crashes or is partitioned. To try this example, start a local cluster with
//! `leaseward dev --no-demo --port 7420`.
//!
//! ```no_run
//! use leaseward::{Cluster, FencingToken};
//!
//! async fn run_batch(token: FencingToken) {
//!     // Send the token with every write.
//!     println!("running under token {token}");
//! }
//!
//! #[tokio::main]
//! async fn main() -> leaseward::Result<()> {
//!     // Peer addresses, not those of the HTTP API.
//!     let cluster = Cluster::connect("127.0.0.1:7421,127.0.0.1:7423,127.0.0.1:7425").await?;
//!     let lease = cluster.lease("batch/nightly")?.acquire().await?;
//!     // Cancels the work and returns an error if the lease is lost.
//!     lease.hold(run_batch(lease.token())).await?;
//!     lease.release().await
//! }
//! ```
//!
//! The holder detects an expiry on its own clock before the cluster can grant the lease again, even if the network is
//! down. A machine can still pause between a check and the write that the check guards. Each grant therefore has a
//! [`FencingToken`] greater than that of the grant before. The protected resource must reject tokens lower than the
//! highest that it has seen.
//!
//! # Watch a config file
//!
//! A config set is a versioned directory tree, published with `leaseward config publish`. [`Cluster::config`] parses
//! one TOML or JSON file of a set into your type and delivers updates.
//!
//! ```no_run
//! #[derive(serde::Deserialize)]
//! struct Limits {
//!     max: u32,
//! }
//!
//! # async fn example(cluster: leaseward::Cluster) -> leaseward::Result<()> {
//! let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
//! println!("max = {}", limits.current().value.max);
//! loop {
//!     let new = limits.changed().await?;
//!     println!("max = {}", new.value.max);
//!     // Shown by `leaseward config monitor`. Retried in the background during an outage.
//!     limits.applied(new.version).await.ok();
//! }
//! # }
//! ```
//!
//! # Embed a node
//!
//! Give every node the same list with [`Builder::bootstrap`], at every start. A node without peers is a cluster of one.
//! [`Cluster::ready`] tells a deploy when to go on, and [`Cluster::stopped`] reports a fatal error of the node.
//!
//! ```no_run
//! # async fn example() -> leaseward::Result<()> {
//! let cluster = leaseward::Cluster::builder()
//!     .node("n1")
//!     .data_dir("/var/lib/myapp/leaseward")
//!     .listen(std::net::SocketAddr::from(([127, 0, 0, 1], 7421)))
//!     .start()
//!     .await?;
//! let lease = cluster.lease("scheduler")?.acquire().await?;
//! lease.release().await?;
//! cluster.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! To reach other machines, use TLS: see [`Builder::tls`] and [`Cluster::connect_tls`]. Plaintext is limited to
//! this machine, unless you lift that limit with [`Builder::plain`] or [`Cluster::connect_plain`].
//!
//! # Handle errors
//!
//! Every [`Error`] has a stable [code](Error::code), such as `LW0501`. `leaseward explain LW0501` prints its cause and
//! fix. [`Error::is_retryable`] identifies temporary failures. After [`Error::Unknown`], a write may have been applied.
//!
//! # Build only the client
//!
//! A program that embeds no node can depend on [`leaseward_core`] under this crate's name. Its source stays the same,
//! and it builds without Raft, the storage engine, the supervisor and the HTTP server.
//!
//! # Other components
//!
//! | Task | Use |
//! |---|---|
//! | Run a task in one program at a time | [`Singleton`] |
//! | Run a handler on a schedule | [`Cluster::timer`] |
//! | Read, write and watch keys | [`Cluster::kv`] |
//! | Find out who holds a lease | [`Cluster::holder`], [`Cluster::watch_holder`] |
//! | Publish a config set, or keep one on disk | [`Cluster::publish`], [`Cluster::sync`] |
//! | Back up and restore an embedded cluster | [`Backups`], [`Builder::restore`], [`backup`] |
//! | Test your program's failover | [`testing`] |
//! | Supervise servers and sync config sets on a machine | [`host`], [`Agent`] |
//! | Serve the HTTP API and the console | [`http::serve`] |
//! | Serve etcd's clients | [`etcd::serve`] |
//! | Define a server, or a config set's policy | [`client::Client::write`], [`types::state`] |
//! | Answer load balancer health checks | [`agent::readiness`] |
//!
//! # Stability
//!
//! The public API is what these pages show, and [`leaseward_core`] offers it under the same paths. The other
//! `leaseward-*` crates are internal, and can change in any release.

pub mod etcd;

#[doc(inline)]
pub use leaseward_core::{
    Agent, AgentConfig, Arrivals, Backups, BoxError, Builder, CancellationToken, Cluster, Code, ConfigVersion,
    ConfigWatch, Database, DatabaseError, Error, FencingToken, Holder, HolderWatch, KeyChange, KeyValue, KeyWatch, Kv,
    Lease, LeaseLost, LeaseName, LeaseRequest, LostReason, MachineName, Misfire, Node, PublishRequest, Result, Role,
    ServerName, ServiceName, SetName, SetSync, Singleton, SingletonHandle, SyncRequest, TimerHandle, TimerName,
    TimerRequest, TimerRun, agent, backup, client, host, testing, timer, types,
};

pub mod http {
    //! The HTTP API and the web console of an embedded node.
    //!
    //! ```
    //! # #[tokio::main] async fn main() -> Result<(), leaseward::BoxError> {
    //! # let (dir, address) = (tempfile::tempdir()?, "127.0.0.1:0".parse()?);
    //! let cluster = leaseward::Cluster::builder().data_dir(dir.path().join("node")).listen(address).start().await?;
    //! let server = leaseward::http::serve(&cluster, "127.0.0.1:0".parse()?).await?;
    //! println!("the API is at http://{}", server.address());
    //! # cluster.shutdown().await;
    //! # Ok(()) }
    //! ```

    #[doc(inline)]
    pub use leaseward_http::{HttpServer, serve_embedded as serve};
}
