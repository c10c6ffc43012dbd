//! The pool of connections to other nodes. Connections are opened on demand and dropped when broken.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_os::internal::spawn;
use leaseward_state::Code;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::Instant;

use crate::limits::ANNOUNCE_EACH;
use crate::net::connection::{CallError, Connection, ConnectionGroup};
use crate::net::connector::Connector;
use crate::net::executor::Executors;
use crate::net::transport::Transport;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::types::NodeId;

/// After a failed attempt to connect, the next one waits this long: a dead peer must not cost a timeout per call.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Connections to other nodes.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    connector: Connector,
    executors: Executors,
    /// The addresses that nodes announced, and until when they override those in the membership.
    announced: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    cluster: u128,
    node: NodeId,
    instance: u128,
    links: Mutex<BTreeMap<(NodeId, Purpose), Arc<Link>>>,
    opened: ConnectionGroup,
    refusals: watch::Sender<(String, String)>,
}

#[derive(Default)]
struct Link {
    open: AsyncMutex<Slot>,
    /// Read without `open`, in whose queue a heartbeat would wait behind throttled client requests.
    current: watch::Sender<Option<Connection>>,
}

impl Link {
    fn usable(&self, address: &str) -> Option<Connection> {
        self.current.borrow().clone().filter(|connection| !connection.is_closed() && connection.address() == address)
    }

    async fn close_if(&self, applies: impl Fn(&Connection) -> bool) {
        let _not_while_opening = self.open.lock().await;
        self.current.send_if_modified(|current| {
            current.take_if(|connection| applies(connection)).inspect(Connection::close).is_some()
        });
    }
}

#[derive(Default)]
struct Slot {
    address: String,
    failed_at: Option<Instant>,
    /// The code and the reason, if the node refused that attempt.
    refusal: Option<(String, String)>,
}

impl Links {
    /// Returns an empty pool.
    #[must_use]
    pub fn new(transport: Transport, cluster: u128, node: NodeId, instance: u128) -> Self {
        Self::with(transport.into(), cluster, node, instance)
    }

    #[doc(hidden)]
    pub fn with(connector: Connector, cluster: u128, node: NodeId, instance: u128) -> Self {
        Self::on(Executors::default(), connector, cluster, node, instance)
    }

    #[doc(hidden)]
    pub fn on(executors: Executors, connector: Connector, cluster: u128, node: NodeId, instance: u128) -> Self {
        let shared = Shared {
            connector,
            executors,
            announced: Mutex::default(),
            cluster,
            node,
            instance,
            links: Mutex::default(),
            opened: ConnectionGroup::default(),
            refusals: watch::Sender::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    #[doc(hidden)]
    pub fn connector(&self) -> &Connector {
        &self.shared.connector
    }

    /// Watches the latest refusal by a node of another cluster or generation, if TLS has verified that node. It holds
    /// the address that was called, and the reason.
    #[doc(hidden)]
    #[must_use]
    pub fn verified_refusals(&self) -> watch::Receiver<(String, String)> {
        let mut refusals = self.shared.refusals.subscribe();
        refusals.mark_changed();
        refusals
    }

    /// Connects to this node at `address` for the next few seconds, whatever address callers give.
    #[doc(hidden)]
    pub fn redirect(&self, node: NodeId, address: String) {
        let until = Instant::now() + ANNOUNCE_EACH * 5;
        self.shared.announced.lock().expect("lock is not poisoned").insert(node, (address, until));
    }

    fn announced(&self, node: NodeId) -> Option<String> {
        let announced = self.shared.announced.lock().expect("lock is not poisoned");
        announced.get(&node).filter(|(_, until)| Instant::now() < *until).map(|(address, _)| address.clone())
    }

    /// Returns the connection to a node, opened if need be.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable, refuses the connection, or another node responds at the address.
    pub async fn connection(&self, node: NodeId, address: &str, purpose: Purpose) -> Result<Connection, CallError> {
        let link = {
            let mut links = self.shared.links.lock().expect("lock is not poisoned");
            Arc::clone(links.entry((node, purpose)).or_default())
        };

        let opened_by_another = async {
            let mut changes = link.current.subscribe();
            loop {
                if let Some(connection) = link.usable(self.announced(node).as_deref().unwrap_or(address)) {
                    return connection;
                }
                changes.changed().await.ok();
            }
        };
        let mut slot = tokio::select! {
            biased;
            connection = opened_by_another => return Ok(connection),
            slot = link.open.lock() => slot,
        };

        // The address or the connection may have changed during the wait for the lock.
        let announced = self.announced(node);
        let address = announced.as_deref().unwrap_or(address);
        if slot.address != address {
            *slot = Slot { address: address.to_owned(), ..Slot::default() };
        }
        if let Some(connection) = link.usable(address) {
            return Ok(connection);
        }
        link.current.send_if_modified(|current| current.take().is_some());

        if self.shared.opened.is_closed() {
            return Err(CallError::Broken("this node has stopped".into()));
        }
        if slot.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            // A leader retries all the time, so its other requests would otherwise never learn the reason.
            return Err(match slot.refusal.clone() {
                Some((code, why)) => CallError::Refused { code, why },
                None => CallError::Broken(format!("a recent attempt to connect to {address} failed")),
            });
        }

        let hello = Hello {
            protocol: PROTOCOL,
            cluster: Some(self.shared.cluster),
            node: Some(self.shared.node),
            instance: self.shared.instance,
            purpose,
        };
        // A connection's tasks stay on the runtime that opens it.
        let Executors { consensus, general } = &self.shared.executors;
        let executor = if purpose == Purpose::Control { consensus } else { general };
        let (connector, target) = (self.shared.connector.clone(), address.to_owned());
        let is_verified = connector.verifies_nodes();
        let open = Box::pin(async move { Connection::open_with(&connector, &target, &hello).await });
        let opened = executor.run(open).await.and_then(|connection| {
            if connection.node() == node {
                return Ok(connection);
            }
            Err(CallError::Broken(format!("{address} is node {}, not {node}", connection.node())))
        });

        match opened {
            Ok(connection) => {
                self.shared.opened.add(&connection);
                link.current.send_replace(Some(connection.clone()));
                slot.failed_at = None;
                Ok(connection)
            }
            Err(error) => {
                (slot.failed_at, slot.refusal) = (Some(Instant::now()), None);
                if let CallError::Refused { code, why } = &error {
                    slot.refusal = Some((code.clone(), why.clone()));
                    if is_verified && *code == Code::WrongCluster {
                        self.shared.refusals.send_replace((address.to_owned(), why.clone()));
                    }
                }
                Err(error)
            }
        }
    }

    /// Closes the connections to a node's previous process. They could otherwise stay open for long, because a machine
    /// that lost power closes none.
    pub fn retire(&self, node: NodeId, instance: u128) {
        let links = self.shared.links.lock().expect("lock is not poisoned");
        let node_links: Vec<_> = links.range((node, Purpose::Control)..=(node, Purpose::Client)).collect();
        for link in node_links.into_iter().map(|(_, link)| Arc::clone(link)) {
            spawn(async move { link.close_if(|connection| connection.instance() == instance).await });
        }
    }

    /// Closes all connections, and refuses to open new ones.
    #[doc(hidden)]
    pub fn shut_down(&self) {
        self.shared.opened.close();
    }

    /// Closes all connections. Later calls open new ones.
    pub async fn close(&self) {
        let links: Vec<_> = {
            let links = self.shared.links.lock().expect("lock is not poisoned");
            links.values().map(Arc::clone).collect()
        };
        for link in links {
            link.close_if(|_| true).await;
        }
    }

    /// Sends a request to a node, and returns the response. A request for content fails early if the node is silent,
    /// because another node may have the content.
    ///
    /// # Errors
    /// [`CallError`]; the node may have received the request.
    pub async fn call(
        &self,
        node: NodeId,
        address: &str,
        purpose: Purpose,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> Result<RpcResponse, CallError> {
        let exchange = async {
            let connection = self.connection(node, address, purpose).await?;
            match request {
                RpcRequest::GetFrames(_) | RpcRequest::Delta { .. } => connection.call_heard(request, time_limit).await,
                _ => connection.call(request, time_limit).await,
            }
        };
        tokio::time::timeout(time_limit, exchange).await.map_err(|_| CallError::Timeout)?
    }
}
