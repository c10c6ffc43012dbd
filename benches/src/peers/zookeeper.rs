//! ZooKeeper in the comparison, with Debian's timing settings, over its native protocol.
//!
//! An acquire creates one ephemeral node in the client's session. A renewal is a ping.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use leaseward_tests::local;
use leaseward_tests::processes::Processes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::system::{Client, NODES, OUTSTANDING, System};
use crate::holder::{Holder, Result, TTL};
use crate::sync::is_installed;

const JAR: &str = "/usr/share/java/zookeeper.jar";
const LOGGER_JAR: &str = "/usr/share/java/slf4j-simple.jar";

/// The limits on connections and outstanding requests are raised, because the defaults would throttle the clients.
const SETTINGS: &str = "tickTime=2000\ninitLimit=10\nsyncLimit=5\nforceSync=yes\nadmin.enableServer=false\n\
                        maxClientCnxns=0\nglobalOutstandingLimit=10000\nclientPortListenBacklog=1024\n";

// Operations.
const CREATE: i32 = 1;
const PING: i32 = 11;
const CLOSE_SESSION: i32 = -11;

const PING_XID: i32 = -2;
const EPHEMERAL: i32 = 1;
const ALL_PERMISSIONS: i32 = 31;
const NODE_EXISTS: i32 = -110;

pub(super) struct ZooKeeper {
    processes: Processes,
    clients: [SocketAddr; NODES],
}

impl ZooKeeper {
    /// Returns the rest of the line that starts with `prefix` in a node's status.
    async fn status(&self, node: usize, prefix: &str) -> Result<String> {
        let (mut socket, mut text) = (TcpStream::connect(self.clients[node]).await?, String::new());
        socket.write_all(b"srvr").await?;
        socket.read_to_string(&mut text).await?;
        Ok(text.lines().find_map(|line| line.strip_prefix(prefix)).ok_or(text.trim())?.to_owned())
    }
}

impl System for ZooKeeper {
    type Client = Session;

    fn missing() -> Option<&'static str> {
        (!Path::new(JAR).exists() || !is_installed("java")).then_some("zookeeper")
    }

    async fn start() -> Result<Self> {
        let addresses = || [(); NODES].map(|()| local());
        let (clients, peers, elections) = (addresses(), addresses(), addresses());
        let member = |i: usize| format!("server.{}={}:{};{}", i + 1, peers[i], elections[i].port(), clients[i]);
        let members = (0..NODES).map(member).collect::<Vec<_>>().join("\n");
        let processes = Processes::start(NODES, |node, data| {
            let (file, ttl) = (data.join("zoo.cfg"), TTL.as_millis());
            fs::write(&file, format!("{SETTINGS}maxSessionTimeout={ttl}\ndataDir={}\n{members}\n", data.display()))?;
            fs::write(data.join("myid"), (node + 1).to_string())?;
            // Without `zkServer.sh`, the JVM starts no JMX agent.
            let mut command = Command::new("java");
            command.args(["-XX:-UsePerfData", "-Dzookeeper.jmx.log4j.disable=true"]);
            command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", &format!("{JAR}:{LOGGER_JAR}")]);
            command.arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(file);
            Ok(command)
        })?;
        Ok(Self { processes, clients })
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.clients[node]
    }

    fn pid(&self, node: usize) -> u32 {
        self.processes.pid(node)
    }

    async fn version(&self) -> Result<String> {
        Ok(self.status(0, "Zookeeper version: ").await?.chars().take_while(|c| !"-,".contains(*c)).collect())
    }

    async fn is_leader(&self, node: usize) -> Result<bool> {
        Ok(self.status(node, "Mode: ").await? == "leader")
    }

    fn kill(&mut self, node: usize) {
        self.processes.kill(node);
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        Ok(self.processes.restart(node)?)
    }

    fn print_logs(&self) {
        self.processes.print_logs();
    }
}

/// A connection, which always has exactly one session.
pub(super) struct Session {
    socket: BufReader<TcpStream>,
    xid: i32,
}

impl Session {
    fn request(&mut self, operation: i32) -> Record {
        self.xid += 1;
        Record::default().int(self.xid).int(operation)
    }

    /// Reads a response and returns the integer at a byte offset.
    async fn receive(&mut self, offset: usize) -> Result<i32> {
        let mut response = vec![0; self.socket.read_u32().await? as usize];
        self.socket.read_exact(&mut response).await?;
        Ok(i32::from_be_bytes(response.get(offset..offset + 4).ok_or("the response is too short")?.try_into()?))
    }

    /// Reads the response to a request. Returns `false` if the node to create exists.
    async fn outcome(&mut self) -> Result<bool> {
        // ReplyHeader { xid: int, zxid: long, err: int }
        match self.receive(12).await? {
            0 => Ok(true),
            NODE_EXISTS => Ok(false),
            code => Err(format!("ZooKeeper returned error {code}").into()),
        }
    }
}

impl Holder for Session {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let ttl = TTL.as_millis() as i32;
        // ConnectRequest { protocolVersion, lastZxidSeen, timeOut, sessionId, passwd, readOnly }
        let mut request = Record::default().int(0).long(0).int(ttl).long(0).bytes(&[0; 16]);
        request.0.push(0);
        socket.write_all(&request.framed()).await?;
        let mut session = Self { socket: BufReader::new(socket), xid: 0 };
        let granted = session.receive(4).await?;
        if granted == ttl { Ok(session) } else { Err(format!("the session has a timeout of {granted} ms").into()) }
    }

    async fn acquire(&mut self, name: &str) -> Result<bool> {
        // CreateRequest { path, data, acl: [{ perms, scheme, id }], flags }
        let request = self.request(CREATE).bytes(format!("/{name}").as_bytes()).bytes(b"bench");
        let request = request.int(1).int(ALL_PERMISSIONS).bytes(b"world").bytes(b"anyone").int(EPHEMERAL);
        self.socket.write_all(&request.framed()).await?;
        self.outcome().await
    }

    async fn close(mut self) -> Result<()> {
        let request = self.request(CLOSE_SESSION);
        self.socket.write_all(&request.framed()).await?;
        self.outcome().await.map(drop)
    }
}

impl Client for Session {
    type Renewer = (Self, Vec<u8>);

    async fn renewer(address: SocketAddr) -> Result<Self::Renewer> {
        Ok((Self::connect(address).await?, Record::default().int(PING_XID).int(PING).framed().repeat(OUTSTANDING)))
    }

    async fn renew((session, pings): &mut Self::Renewer) -> Result<()> {
        session.socket.write_all(pings).await?;
        for _ in 0..OUTSTANDING {
            session.outcome().await?;
        }
        Ok(())
    }
}

/// A request in ZooKeeper's encoding, Jute.
#[derive(Default)]
struct Record(Vec<u8>);

impl Record {
    fn int(mut self, value: i32) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn long(mut self, value: i64) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn bytes(self, value: &[u8]) -> Self {
        let mut record = self.int(value.len() as i32);
        record.0.extend(value);
        record
    }

    fn framed(&self) -> Vec<u8> {
        Self::default().bytes(&self.0).0
    }
}
