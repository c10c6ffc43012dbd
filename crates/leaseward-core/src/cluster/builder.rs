//! Configures and starts an embedded node.

mod recovery;

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::{ADDRESSES_FILE, keep_addresses_in};
use leaseward_raft::runtime::random;
use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::tls::{Tls, TlsFiles};
use leaseward_raft::{AWAITS_INIT, BoxedFuture, Database, Settings, Start, StartOptions, Timing};
use leaseward_state::tls::MachineRole;
use leaseward_state::{Code, MachineName, value};

use super::{Backups, Cluster, program, program_name};
use crate::client::Client;
use crate::client::enrolment::Applicant;
use crate::error::{Error, Result};
use crate::voter::embedded::startup::StartWait;
use crate::voter::embedded::{
    EmbeddedNode, Launch, {self},
};
use crate::voter::{file_error, security};

/// The file in the data directory that keeps a generated node name.
const NAME_FILE: &str = "node-name";

/// The file in the data directory that keeps the port that was chosen for port 0.
const PORT_FILE: &str = "node-port";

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
    forms_cluster: bool,
    replaces: bool,
    creates_ca: bool,
    join_token: Option<Secret>,
    database: Option<Database>,
    backups: Backups,
}

/// How the machine of a node reaches the other nodes.
pub(crate) struct Contacts {
    pub(crate) peers: Vec<String>,
    pub(crate) tls: Tls,
    pub(crate) transport: Transport,
}

impl Builder {
    /// Sets the node's name, which is also the default owner of its leases. Default: the program's name with a
    /// suffix, which the data directory keeps for later starts. With [`Builder::bootstrap`], the suffix comes from the
    /// node's address, so it also survives the loss of that directory.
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
    ///
    /// Port 0 selects a free port; [`Cluster::local_addr`] returns it. A restart takes the same port if it is still
    /// free, and otherwise announces a new one to the peers.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the address (`host:port`) at which other nodes reach this one. Default: the listen address. Required if
    /// that is a wildcard such as `0.0.0.0`. Port 0 stands for the port on which the node listens.
    #[must_use]
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets the peer addresses (`host:port`) of the cluster to join. Prefer [`Builder::bootstrap`].
    ///
    /// Without peers, a new node creates its own cluster. On a fixed port it first listens for 2 s, and fails with
    /// `LW0409` if a node of an existing cluster calls it.
    #[must_use]
    pub fn peers<S: Into<String>>(mut self, peers: impl IntoIterator<Item = S>) -> Self {
        self.peers = peers.into_iter().map(Into::into).collect();
        self.forms_cluster = false;
        self
    }

    /// Forms one cluster from new nodes that all get this list of peer addresses, their own included. Use it instead
    /// of [`Builder::peers`].
    ///
    /// The cluster is created only when every listed node runs, so start them concurrently. If it already exists, the
    /// node joins it, and [replaces](Builder::replace) a stopped node of the same name. With three or more nodes,
    /// [`Builder::start`] waits up to 20 s until three of them vote. With a [database](Builder::database), it waits
    /// until two may lead.
    #[must_use]
    pub fn bootstrap<S: Into<String>>(self, nodes: impl IntoIterator<Item = S>) -> Self {
        Self { forms_cluster: true, ..self.peers(nodes) }
    }

    /// Lets a node with an empty data directory take the place of the stopped voter of the same name. Needs
    /// [`Builder::peers`], and a quorum of the other voters. It has no effect on later starts.
    #[must_use]
    pub fn replace(mut self) -> Self {
        self.replaces = true;
        self
    }

    /// Keeps the log in PostgreSQL instead of Raft, so that one running node is enough. Give every node the same
    /// database, at every start. The first node creates the tables.
    ///
    /// No lease is renewed while the database is down, so choose TTLs well above twice its restart time, and at most
    /// [`Database::max_ttl`].
    ///
    /// ```no_run
    /// # #[tokio::main] async fn main() -> Result<(), leaseward::BoxError> {
    /// use leaseward::{Cluster, Database};
    ///
    /// let database = Database::new("postgres://app@db.example.com/app")?.password_file("/etc/app/password");
    /// let node = Cluster::builder().data_dir("/var/lib/app").listen("10.0.0.11:7421".parse()?).plain();
    /// let cluster = node.database(database).bootstrap(["10.0.0.11:7421", "10.0.0.12:7421"]).start().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn database(mut self, database: Database) -> Self {
        self.database = Some(database);
        self
    }

    /// Sets when and where the node takes backups. Default: every 12 h, in its data directory. A backup that fails or
    /// is late is a problem in `leaseward status`. [`Builder::restore`] uses the files.
    #[must_use]
    pub fn backups(mut self, backups: Backups) -> Self {
        self.backups = backups;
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
    /// [`Builder::init_tls`], [`Builder::join_token`] or your own CA. The node's name defaults to the one in the
    /// certificate. Default: `tls` in the data directory, if it holds a certificate.
    #[must_use]
    pub fn tls(mut self, dir: impl Into<PathBuf>) -> Self {
        self.tls = Some(dir.into());
        self
    }

    /// Creates a cluster that requires TLS and access tokens, as `leaseward init` does. Use it on the first node only,
    /// with [`Builder::node`]. It has no effect once the node has a certificate, or beside a join token.
    ///
    /// A node that has lost its data must not create a second cluster. So the start fails with `LW0409` if a machine
    /// calls this node's address within 2 s, or if one of its [peers](Builder::peers) is running. It waits while the
    /// host of a peer does not respond. Only [`Builder::tls`] with [`Builder::bootstrap`] also notices stopped peers.
    ///
    /// After a [restore](Builder::restore), the cluster keeps its CA if the TLS directory still has that key, and
    /// otherwise gets a new one.
    ///
    /// The [TLS directory](Builder::tls) gets the CA certificate in `ca.pem`, and an admin token in `admin.token`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let temporary = tempfile::tempdir()?;
    /// # let (dir, address) = (temporary.path(), "127.0.0.1:0".parse()?);
    /// use leaseward::{Cluster, Role};
    ///
    /// let node = |name| Cluster::builder().node(name).data_dir(dir.join(name)).listen(address);
    /// let first = node("n1").init_tls().start().await?;
    /// let peer = first.nodes().await?.remove(0).address;
    ///
    /// let invitation = first.create_join_token("n2").await?;
    /// let second = node("n2").peers([&peer]).join_token(invitation).start().await?;
    ///
    /// let token = first.create_access_token("worker", [Role::Holder("jobs/".into())]).await?;
    /// let remote = Cluster::connect_tls(&peer, dir.join("n1/tls/ca.pem"), &token).await?;
    /// # for cluster in [remote, second, first] { cluster.shutdown().await; }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn init_tls(mut self) -> Self {
        self.creates_ca = true;
        self
    }

    /// Gets the node's certificate with a token from [`Cluster::create_join_token`], as `leaseward join` does. Needs
    /// [`Builder::node`] and [`Builder::peers`]. It has no effect once the node has a certificate.
    #[must_use]
    pub fn join_token(mut self, token: impl Into<String>) -> Self {
        self.join_token = Some(Secret(token.into()));
        self
    }

    /// Starts the node on its own threads, and waits until it is [ready](Cluster::ready). A joining node keeps
    /// retrying, since its peers may also be starting. A restarted Raft node waits until a majority of the voters runs.
    /// A program that also runs servers should start its [agent](Builder::agent) first.
    ///
    /// With [`Builder::bootstrap`], it never returns before a leader has reached the node and its predecessor is gone.
    /// Any other wait for readiness ends after 20 s, with a warning.
    ///
    /// # Errors
    /// [`Error::Start`], with a code such as `LW0104` if a required setting is missing, or `LW0603` if the data
    /// directory was rolled back or copied. With a join token, also as [`Applicant::enrol`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the node.
    pub async fn start(mut self) -> Result<Cluster> {
        self.peers = self.peer_addresses()?;
        // Port 0 stands for the listener's port.
        if let Some(address) = self.advertise.as_mut().filter(|address| !address.ends_with(":0")) {
            *address = value::address(address, 0)?;
        }
        let (cluster, node) = self.launch(StartOptions::default()).await?;
        node.started().await.map(|()| cluster)
    }

    fn start_wait(&self) -> StartWait {
        // Nodes that need join tokens start one after the other.
        let start_together = self.forms_cluster && !self.creates_ca && self.join_token.is_none();
        let enough = if self.database.is_some() { 2 } else { 3 };
        let voters = if start_together && self.peers.len() >= enough { enough } else { 0 };
        StartWait { is_listed: self.forms_cluster, voters }
    }

    fn peer_addresses(&self) -> Result<Vec<String>> {
        Ok(self.peers.iter().map(|peer| value::address(peer, value::PEER_PORT)).collect::<Result<_, _>>()?)
    }

    /// Starts the node, and returns once it listens. `options` may supply the listener and the connector.
    pub(crate) fn launch(
        self,
        mut options: StartOptions,
    ) -> BoxedFuture<'static, Result<(Cluster, Arc<EmbeddedNode>)>> {
        Box::pin(async move {
            let (data, mut listen) = self.check()?;
            let data = fs::create_dir_all(data)
                .and_then(|()| data.canonicalize())
                .map_err(|error| file_error(data, &error))?;
            embedded::wait_for_predecessors(&data, listen).await;
            let chooses_port = listen.port() == 0;
            if chooses_port {
                options.listener = Some(Arc::new(bind_free_port(&data, &mut listen)?));
            }

            (options.tls, options.form_cluster) = (self.credentials(&data).await?, self.forms_cluster);
            options.database.clone_from(&self.database);
            let credentials = options.tls.as_ref().and_then(Tls::credentials);
            let creates_ca = options.tls.is_some() && credentials.is_none();
            let name =
                self.name.clone().or(credentials.map(|credentials| credentials.certificate.subject.name.to_string()));
            let settings =
                self.settings(name.clone().map_or_else(|| self.generated_name(&data, listen), Ok)?, &data, listen);
            let wait = self.start_wait();
            let backups = self.backups.schedule(&settings)?;

            let connector = match (options.connector.clone(), options.tls.clone()) {
                (Some(connector), _) => connector,
                (None, Some(tls)) => Connector::Migrating(settings.transport, tls),
                (None, None) => settings.transport.into(),
            };
            let client = Client::with_connector(vec![settings.advertise.clone()], connector);
            client.add_addresses(self.peers.iter());

            let start = if self.peers.is_empty() {
                Start::Bootstrap
            } else {
                Start::Join { addresses: self.peers, replace: self.replaces || self.forms_cluster }
            };
            let saved_addresses = keep_addresses_in(data.join(ADDRESSES_FILE));
            let node = EmbeddedNode::start(
                Launch {
                    settings,
                    start,
                    options,
                    creates_ca,
                    wait,
                    backups,
                    saved_addresses: Box::pin(saved_addresses),
                },
                &client,
            )
            .await?;
            if chooses_port {
                save_value(&data.join(PORT_FILE), &listen.port().to_string())?;
            }
            Ok((
                Cluster {
                    client,
                    node: Some(Arc::clone(&node)),
                    name: name.unwrap_or_else(program_name),
                    workers: Default::default(),
                    kv: Default::default(),
                },
                node,
            ))
        })
    }

    /// Returns what an agent needs to reach the cluster before this node runs.
    pub(crate) fn contacts(&self) -> Result<Contacts> {
        let (data, _) = self.check()?;
        let peers = self.peer_addresses()?;
        let tls = Tls::open(TlsFiles::in_dir(self.tls.clone().unwrap_or_else(|| data.join("tls"))), self.plain)?;
        let transport = if self.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback };
        Ok(Contacts { peers, tls, transport })
    }

    /// Returns the node's address. With port 0, it has one only after its first start.
    pub(crate) fn own_address(&self) -> Option<String> {
        let (data, mut listen) = self.check().ok()?;
        if listen.port() == 0 {
            listen.set_port(read_saved(&data.join(PORT_FILE))?.parse().ok()?);
        }
        value::address(&self.settings(String::new(), data, listen).advertise, listen.port()).ok()
    }

    /// Checks that the settings fit together, and returns the required ones.
    fn check(&self) -> Result<(&Path, SocketAddr)> {
        let listen = self.listen.ok_or_else(|| missing_setting("listen()"))?;
        let data = self.data.as_deref().ok_or_else(|| missing_setting("data_dir()"))?;
        let (joins, enrols, any_port) = (!self.peers.is_empty(), self.join_token.is_some(), listen.port() == 0);
        let advertises_port = self.advertise.as_ref().is_some_and(|address| !address.ends_with(":0"));
        let problems = [
            (
                self.advertise.is_none() && listen.ip().is_unspecified(),
                "advertise(), because listen() is a wildcard address",
            ),
            (any_port && advertises_port, "port 0 in advertise(), because listen() has port 0"),
            (any_port && self.forms_cluster, "a fixed port in listen(), because bootstrap() lists this node's address"),
            (self.forms_cluster && !joins, "at least one address in bootstrap()"),
            ((self.replaces || enrols) && !joins, "peers() for replace() and join_token()"),
            (self.creates_ca && self.replaces && !enrols, "join_token() for replace() beside init_tls()"),
            ((self.creates_ca || enrols) && self.name.is_none(), "node() for the name in the certificate"),
            (self.replaces && self.name.is_none() && self.tls.is_none(), "node() with the name of the node to replace"),
        ];
        problems
            .iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok((data, listen)), |(_, setting)| Err(missing_setting(setting)))
    }

    fn settings(&self, name: String, data: &Path, listen: SocketAddr) -> Settings {
        let mut settings = Settings::new(name, data, listen);
        if let Some(address) = &self.advertise {
            settings.advertise =
                address.strip_suffix(":0").map_or(address.clone(), |host| format!("{host}:{}", listen.port()));
        }
        settings.transport = if self.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback };
        if self.fast {
            settings.timing = Timing::fast();
        }
        settings
    }

    /// Opens the TLS directory, and uses the join token if there is no certificate yet. If the result still has none,
    /// the node must issue its own.
    async fn credentials(&self, data: &Path) -> Result<Option<Tls>> {
        let files = TlsFiles::in_dir(self.tls.clone().unwrap_or_else(|| data.join("tls")));
        let is_restored = data.join(AWAITS_INIT).exists();
        if is_restored {
            self.certified_name()?;
            security::retire_certificate(&files).map_err(|error| file_error(&files.cert, &error))?;
        }
        let tls = Tls::open(files.clone(), self.plain)?;
        if is_restored || tls.credentials().is_some() {
            return Ok(Some(tls));
        }

        if let Some(Secret(token)) = &self.join_token {
            let name = self.certified_name()?;
            let addresses = self.peers.clone();
            let role = Some(MachineRole::Voter);
            Applicant { addresses, token: token.parse()?, name, role }.enrol(&files).await?;
            tls.reload().await?;
            return Ok(Some(tls));
        }
        if self.creates_ca {
            return self.certified_name().map(|_| Some(tls));
        }
        self.check_plaintext(&files).map(|()| None)
    }

    fn certified_name(&self) -> Result<MachineName> {
        Ok(MachineName::new(
            self.name.clone().ok_or_else(|| missing_setting("node() for the name in the certificate"))?,
        )?)
    }

    /// Checks that the node may run without a certificate.
    fn check_plaintext(&self, files: &TlsFiles) -> Result<()> {
        if self.tls.is_some() {
            let path = files.cert.display();
            let why = format!("there is no certificate at {path}: put one there, or add init_tls() or join_token()");
            return Err(Error::Failed { code: Code::BadCertificate.into(), why });
        }
        let Some(exposed) = self.listen.filter(|listen| !self.plain && !listen.ip().is_loopback()) else {
            return Ok(());
        };
        let why = format!("cannot listen on {exposed} without encryption: use tls(), or plain() on a trusted network");
        Err(Error::Start { code: Code::Io.into(), why })
    }

    /// Returns the name of a node that was given none. A process ID would change at a restart, and repeat in
    /// containers.
    fn generated_name(&self, data: &Path, listen: SocketAddr) -> Result<String> {
        // A listed node must get its old name again after it has lost its data, or it would not replace itself.
        let suffix = match self.forms_cluster {
            true => blake3::hash(self.settings(String::new(), data, listen).advertise.as_bytes()).to_string(),
            false => format!("{:08x}", random::unique() as u32),
        };
        let file = data.join(NAME_FILE);
        let name = read_saved(&file).unwrap_or_else(|| format!("{}-{suffix:.8}", program()));
        save_value(&file, &name).map(|()| name)
    }
}

fn missing_setting(setting: &str) -> Error {
    Error::Start { code: Code::BadValue.into(), why: format!("the builder needs {setting}") }
}

/// Binds the port of the last start, or else any port, and sets it in `address`.
fn bind_free_port(data: &Path, address: &mut SocketAddr) -> Result<TcpListener> {
    let last = read_saved(&data.join(PORT_FILE)).and_then(|port| port.parse().ok()).unwrap_or(0);
    let bound = TcpListener::bind((address.ip(), last)).or_else(|_| TcpListener::bind(*address));
    let (actual, listener) = bound
        .and_then(|listener| Ok((listener.local_addr()?, listener)))
        .map_err(|error| Error::Start { code: Code::Io.into(), why: format!("cannot listen on {address}: {error}") })?;
    *address = actual;
    Ok(listener)
}

fn read_saved(file: &Path) -> Option<String> {
    fs::read_to_string(file).ok()?.strip_suffix('\n').map(str::to_owned)
}

fn save_value(file: &Path, value: &str) -> Result<()> {
    if read_saved(file).as_deref() == Some(value) {
        return Ok(());
    }
    fs::write(file, format!("{value}\n")).map_err(|error| file_error(file, &error))
}
