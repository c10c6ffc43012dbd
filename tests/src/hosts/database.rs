//! The PostgreSQL server of a cluster with database leasing, on a host of its own.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use leaseward_test_support::left_out;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{Hosts, is_installed};
use crate::postgres::Postgres;

/// The name of the database's host.
pub const DATABASE: &str = "database";

/// A server that the hosts reach through the switch.
#[derive(Debug, Clone)]
pub struct Database {
    /// The server. A fault holds the lock until the server runs again.
    pub server: Arc<Mutex<Postgres>>,
    /// Where it listens.
    pub address: SocketAddr,
    /// The nodes' `[leasing]` section.
    pub(super) leasing: String,
}

impl Hosts {
    /// Adds the database's host, after those of the agents and clients. Returns `None` if PostgreSQL cannot run here.
    pub(super) async fn add_database(&mut self) -> Option<()> {
        if !is_installed("openssl") {
            left_out!("openssl is not installed");
            return None;
        }
        let mut postgres = Postgres::new().await?;
        postgres.stop();

        // Beyond loopback, the nodes require TLS. A self-signed certificate needs no setting on their side.
        let create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=database \
                      -keyout data/server.key -out data/server.crt";
        postgres.run("/bin/sh", &["-ec", create]);
        postgres.configure("ssl = on");

        self.add_host(DATABASE);
        let address = SocketAddr::new(self.address(self.names.len() + self.clients.len()), postgres.port);
        postgres.configure(&format!("listen_addresses = '{}'", address.ip()));
        let leasing = postgres.leasing().replace("127.0.0.1", &self.advertised(address.ip()));
        let server = Arc::new(Mutex::new(postgres));
        self.start_database(Arc::clone(&server).lock_owned().await).await;
        self.database = Some(Database { server, address, leasing });
        Some(())
    }

    /// Returns the database, unless the cluster uses Raft.
    #[must_use]
    pub fn database(&self) -> Option<Database> {
        self.database.clone()
    }

    /// Starts the server on its host. The future waits until it accepts connections.
    pub fn start_database(&self, mut server: OwnedMutexGuard<Postgres>) -> impl Future<Output = ()> + use<> {
        // A process inherits the network namespace of the thread that starts it.
        let runtime = tokio::runtime::Handle::current();
        let thread = self.network.spawn(DATABASE, move || runtime.block_on(server.start()));
        async {
            let joined = tokio::task::spawn_blocking(move || thread.join());
            joined.await.expect("joining does not panic").expect("PostgreSQL starts");
        }
    }

    /// Returns whether a host can open a connection to the database at once.
    #[must_use]
    pub fn reaches_database(&self, host: usize) -> bool {
        let connects = |to: &Database| TcpStream::connect_timeout(&to.address, Duration::from_millis(50)).is_ok();
        self.network.within(self.names[host], || self.database.as_ref().is_some_and(connects))
    }
}
