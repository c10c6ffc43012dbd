//! A relay in front of a node's peer address that can break or stall traffic to any other node.
//!
//! The relay identifies the sender by a connection's first frame, and forwards bytes unchanged and in order. A stalled
//! link loses nothing, as with TCP retransmission. Only on request ([`Frames`]) does it replay messages; it then
//! forwards traffic between agents and voters frame by frame.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_raft::NodeId;
use leaseward_raft::codec::{
    ENVELOPE_BYTES, Kind, {self},
};
use leaseward_raft::net::IdlePoll;
use leaseward_raft::net::frame::{
    HELLO, {self},
};
use leaseward_raft::net::wire::{Hello, MachineView, Purpose, RpcRequest, RpcResponse};
use leaseward_state::MachineName;
use leaseward_state::machine::MachinePoll;
use leaseward_state::order::Order;
use leaseward_state::poll::Respond;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// The opener of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A node of the cluster.
    Node(NodeId),
    /// An agent, a client, or a node that has no id yet.
    Client,
}

/// The state of the connections that one peer opens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Link {
    /// Everything passes.
    #[default]
    Open,
    /// Connections break, and new ones are closed at once.
    Broken,
    /// Requests are held, and responses pass.
    HoldRequests,
    /// Responses are held, and requests pass.
    HoldResponses,
    /// Nothing passes, and no connection is closed.
    Silent,
}

impl Link {
    fn holds_requests(self) -> bool {
        matches!(self, Self::HoldRequests | Self::Silent)
    }

    fn holds_responses(self) -> bool {
        matches!(self, Self::HoldResponses | Self::Silent)
    }
}

/// How the frames of agents and clients are treated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Frames {
    /// They pass as they are.
    #[default]
    Once,
    /// Each request and each response passes twice.
    Twice,
    /// A poll for a machine's orders gets those that this relay has recorded earlier, one after another.
    OldOrders,
    /// Responses to renewals are delayed, so orders overtake them.
    LateGrants,
}

/// That delay: less than the timeout of a renewal.
const GRANTS_AFTER: Duration = Duration::from_millis(180);

/// The delay before a replayed response, so that a long poll does not spin.
const OLD_ORDERS_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct Rules {
    frames: Frames,
    links: BTreeMap<Source, Link>,
    /// Bulk connections break after this many request bytes in total.
    bulk_until: Option<u64>,
    /// How often each peer's power was cut. Older connections stay open and silent forever.
    cuts: BTreeMap<Source, u64>,
}

#[derive(Debug)]
struct Shared {
    to: SocketAddr,
    rules: watch::Sender<Rules>,
    request_bytes: Mutex<BTreeMap<(Source, Purpose), u64>>,
    open: Mutex<BTreeMap<Source, usize>>,
    orders: Mutex<BTreeMap<MachineName, RecordedOrders>>,
}

/// The distinct orders relayed to a machine, and the number of replays.
#[derive(Debug, Default)]
struct RecordedOrders {
    views: Vec<RecordedView>,
    replayed: usize,
}

/// A relay. Its connections end with it.
#[derive(Debug)]
pub struct Relay {
    shared: Arc<Shared>,
    task: AbortHandle,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Relay {
    /// Starts a relay that listens on one address and passes everything on to another one.
    ///
    /// # Panics
    /// If it cannot listen there, or if the runtime has one thread: a test that waits for a command would stop it.
    pub async fn start(listen: SocketAddr, to: SocketAddr) -> Self {
        assert_eq!(Handle::current().runtime_flavor(), RuntimeFlavor::MultiThread, "relays need their own threads");
        let listener = TcpListener::bind(listen).await.expect("the address is free");
        let (rules, request_bytes, open) = (watch::channel(Rules::default()).0, Mutex::default(), Mutex::default());
        let shared = Arc::new(Shared { to, rules, request_bytes, open, orders: Mutex::default() });
        let task = tokio::spawn(accept(listener, Arc::clone(&shared))).abort_handle();
        Self { shared, task }
    }

    /// Sets the state of the connections that `source` opens, including those that are already open.
    pub fn set(&self, source: Source, link: Link) {
        self.shared.rules.send_modify(|rules| {
            rules.links.insert(source, link);
        });
    }

    /// Simulates a power loss of `source` or its peer: its connections stay open, and nothing passes on them, not even
    /// their end. Later connections are unaffected.
    pub fn cut_power(&self, source: Source) {
        self.shared.rules.send_modify(|rules| *rules.cuts.entry(source).or_default() += 1);
    }

    /// Breaks bulk connections once this many request bytes have passed on them since the relay started. With `None`,
    /// they never break.
    pub fn break_bulk_after(&self, bytes: Option<u64>) {
        self.shared.rules.send_modify(|rules| rules.bulk_until = bytes);
    }

    /// Sets how the frames of agents and clients are treated from now on.
    pub fn pass_frames(&self, frames: Frames) {
        self.shared.rules.send_modify(|rules| rules.frames = frames);
    }

    /// Returns how often old orders were replayed to a machine.
    #[must_use]
    pub fn replayed(&self, machine: &MachineName) -> usize {
        self.shared.orders().get(machine).map_or(0, |orders| orders.replayed)
    }

    /// Returns the orders of a machine that passed, oldest first.
    #[must_use]
    pub fn orders(&self, machine: &MachineName) -> Vec<RecordedView> {
        self.shared.orders().get(machine).map(|orders| orders.views.clone()).unwrap_or_default()
    }

    /// Adds orders that other relays have recorded, because a machine may poll through any of them.
    pub fn add_orders(&self, machine: &MachineName, views: Vec<RecordedView>) {
        self.shared.orders().entry(machine.clone()).or_default().views = views;
    }

    /// Returns how many connections of `source` are open.
    #[must_use]
    pub fn open(&self, source: Source) -> usize {
        self.shared.opened().get(&source).copied().unwrap_or_default()
    }

    /// Returns how many request bytes have passed from `source`.
    #[must_use]
    pub fn request_bytes(&self, source: Source, purpose: Purpose) -> u64 {
        self.shared.request_bytes().get(&(source, purpose)).copied().unwrap_or_default()
    }

    /// Returns how many request bytes have passed on all bulk connections.
    #[must_use]
    pub fn bulk_request_bytes(&self) -> u64 {
        self.shared.bulk_bytes()
    }
}

impl Shared {
    fn request_bytes(&self) -> std::sync::MutexGuard<'_, BTreeMap<(Source, Purpose), u64>> {
        self.request_bytes.lock().expect("no holder of this lock panics")
    }

    fn opened(&self) -> std::sync::MutexGuard<'_, BTreeMap<Source, usize>> {
        self.open.lock().expect("no holder of this lock panics")
    }

    fn orders(&self) -> std::sync::MutexGuard<'_, BTreeMap<MachineName, RecordedOrders>> {
        self.orders.lock().expect("no holder of this lock panics")
    }

    fn bulk_bytes(&self) -> u64 {
        self.request_bytes().iter().filter(|((_, purpose), _)| *purpose == Purpose::Bulk).map(|(_, bytes)| bytes).sum()
    }

    /// Returns whether a connection must end.
    fn must_close(&self, rules: &Rules, source: Source, purpose: Purpose) -> bool {
        rules.link(source) == Link::Broken
            || (purpose == Purpose::Bulk && rules.bulk_until.is_some_and(|limit| self.bulk_bytes() >= limit))
    }
}

impl Rules {
    fn link(&self, source: Source) -> Link {
        self.links.get(&source).copied().unwrap_or_default()
    }

    fn cuts(&self, source: Source) -> u64 {
        self.cuts.get(&source).copied().unwrap_or_default()
    }
}

/// An open connection.
struct Open<'a> {
    shared: &'a Shared,
    source: Source,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        *self.shared.opened().entry(self.source).or_default() -= 1;
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let shared = Arc::clone(&shared);
        connections.spawn(async move {
            // Both sides notice the end of a connection, and the reason does not matter.
            connection(stream, &shared).await.ok();
        });
    }
}

async fn connection(mut from: TcpStream, shared: &Shared) -> io::Result<()> {
    let hello: Hello = frame::read(&mut from, HELLO).await.map_err(io::Error::other)?;
    let (source, purpose) = (hello.node.map_or(Source::Client, Source::Node), hello.purpose);
    let mut rules = shared.rules.subscribe();
    let cuts = rules.borrow().cuts(source);
    if shared.must_close(&rules.borrow(), source, purpose) {
        return Ok(());
    }
    *shared.opened().entry(source).or_default() += 1;
    let _open = Open { shared, source };
    let passes = rules.wait_for(|rules| !rules.link(source).holds_requests()).await;
    drop(passes.map_err(io::Error::other)?);
    let mut to = TcpStream::connect(shared.to).await?;
    from.set_nodelay(true)?;
    to.set_nodelay(true)?;
    to.write_all(&frame::bytes(HELLO, &hello).map_err(io::Error::other)?).await?;
    let ((client_read, client_write), (node_read, node_write)) = (from.split(), to.split());
    let count = |bytes: usize| {
        *shared.request_bytes().entry((source, purpose)).or_default() += bytes as u64;
        !shared.must_close(&shared.rules.borrow(), source, purpose)
    };
    let requests_held = |rules: &Rules| rules.cuts(source) > cuts || rules.link(source).holds_requests();
    let responses_held = |rules: &Rules| rules.cuts(source) > cuts || rules.link(source).holds_responses();
    let polled_machines = Mutex::default();
    let to_node = Direction { shared, polled_machines: &polled_machines, purpose };
    let to_client = Direction { shared, polled_machines: &polled_machines, purpose };
    let (count, all) = (&count, &|_| true);
    let carried = async {
        if purpose == Purpose::Client {
            tokio::select! {
                done = to_node.pass(client_read, node_write, requests_held, count, Direction::inspect_request) => done,
                done = to_client.pass(node_read, client_write, responses_held, all, Direction::inspect_response) => done,
            }
        } else {
            tokio::select! {
                done = pass(client_read, node_write, shared.rules.subscribe(), requests_held, count) => done,
                done = pass(node_read, client_write, shared.rules.subscribe(), responses_held, all) => done,
            }
        }
    };
    tokio::select! {
        done = carried => done,
        _ = rules.wait_for(|rules| shared.must_close(rules, source, purpose)) => Ok(()),
    }
}

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut rules: watch::Receiver<Rules>,
    held: impl Fn(&Rules) -> bool,
    may_continue: impl Fn(usize) -> bool,
) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    loop {
        // An end passes as the bytes before it do.
        let read = from.read(&mut bytes).await;
        drop(rules.wait_for(|rules| !held(rules)).await.map_err(io::Error::other)?);
        let length = read?;
        if length == 0 {
            return Ok(());
        }
        to.write_all(&bytes[..length]).await?;
        if !may_continue(length) {
            return Ok(());
        }
    }
}

/// One direction of a connection of an agent or a client, relayed frame by frame.
struct Direction<'a> {
    shared: &'a Shared,
    /// The machine whose orders each request of this connection polls, by request ID.
    polled_machines: &'a Mutex<BTreeMap<u64, MachineName>>,
    purpose: Purpose,
}

impl Direction<'_> {
    async fn pass(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        held: impl Fn(&Rules) -> bool,
        may_continue: &impl Fn(usize) -> bool,
        inspect: impl Fn(&Self, &[u8]) -> Option<Vec<u8>>,
    ) -> io::Result<()> {
        let mut rules = self.shared.rules.subscribe();
        // Delayed renewal responses, which later frames overtake.
        let mut late = JoinSet::<Vec<u8>>::new();
        loop {
            let mut next = std::pin::pin!(self.read(&mut from));
            let frame = loop {
                tokio::select! {
                    frame = &mut next => break frame,
                    Some(frame) = late.join_next() => to.write_all(&frame?).await?,
                }
            };
            drop(rules.wait_for(|rules| !held(rules)).await.map_err(io::Error::other)?);
            let Some(frame) = frame? else { return Ok(()) };
            let replaced = inspect(self, &frame);
            if replaced.is_some() {
                tokio::time::sleep(OLD_ORDERS_AFTER).await;
            }
            if rules.borrow().frames == Frames::LateGrants && self.is_renewed(&frame) {
                late.spawn(async move {
                    tokio::time::sleep(GRANTS_AFTER).await;
                    frame
                });
                continue;
            }
            let frame = replaced.unwrap_or(frame);
            // A repeated handshake frame would be mistaken for a message.
            let is_greeting = head(HELLO, &frame).is_ok();
            let times = if rules.borrow().frames == Frames::Twice && !is_greeting { 2 } else { 1 };
            for _ in 0..times {
                to.write_all(&frame).await?;
            }
            if !may_continue(frame.len()) {
                return Ok(());
            }
        }
    }

    /// Returns the next frame with its head; `None` at the end.
    async fn read(&self, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; ENVELOPE_BYTES];
        if let Err(error) = from.read_exact(&mut bytes).await {
            return if error.kind() == io::ErrorKind::UnexpectedEof { Ok(None) } else { Err(error) };
        }
        let size = head(HELLO, &bytes).or_else(|_| head(self.kind(), &bytes))?;
        bytes.resize(ENVELOPE_BYTES + size, 0);
        from.read_exact(&mut bytes[ENVELOPE_BYTES..]).await?;
        Ok(Some(bytes))
    }

    fn is_renewed(&self, frame: &[u8]) -> bool {
        let response = codec::decode::<(u64, RpcResponse)>("message", &frame[ENVELOPE_BYTES..]);
        matches!(response, Ok((_, RpcResponse::Renewed(_))))
    }

    fn kind(&self) -> Kind {
        frame::message(self.purpose)
    }

    /// Records which machine's orders a request polls.
    fn inspect_request(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let (id, request) = codec::decode::<(u64, RpcRequest)>("message", &frame[ENVELOPE_BYTES..]).ok()?;
        let poll = if let RpcRequest::Idle(poll) = request { poll } else { IdlePoll::of(&request)? };
        if let IdlePoll::Machine(machine, _) = poll {
            self.polled_machines().insert(id, machine);
        }
        None
    }

    /// Records a machine's orders, or returns old ones in their place.
    fn inspect_response(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let (id, response) = codec::decode::<(u64, RpcResponse)>("message", &frame[ENVELOPE_BYTES..]).ok()?;

        let machine = self.polled_machines().remove(&id)?;
        let view = RecordedView { orders: decode_view(&response)?.orders, response };
        let mut orders = self.shared.orders();
        let orders = orders.entry(machine).or_default();
        if self.shared.rules.borrow().frames != Frames::OldOrders {
            if orders.views.last() != Some(&view) {
                orders.views.push(view);
            }
            return None;
        }
        let old = orders.views.get(orders.replayed % orders.views.len().max(1))?.clone();
        orders.replayed += 1;
        Some(frame::bytes(self.kind(), &(id, old.response)).expect("it fitted before"))
    }

    fn polled_machines(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, MachineName>> {
        self.polled_machines.lock().expect("no holder of this lock panics")
    }
}

/// A response to a machine's poll for its orders.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordedView {
    /// The orders in it.
    pub orders: Vec<Order>,
    response: RpcResponse,
}

fn decode_view(response: &RpcResponse) -> Option<MachineView> {
    let RpcResponse::Polled(bytes) = response else { return None };
    Some(MachinePoll::decode(bytes.as_slice())?.read())
}

/// Returns how many bytes follow the head of a frame of this kind.
fn head(kind: Kind, frame: &[u8]) -> io::Result<usize> {
    let (head, _) = frame.split_first_chunk::<ENVELOPE_BYTES>().ok_or(io::ErrorKind::UnexpectedEof)?;
    codec::open_head(kind, head).map_err(io::Error::other)
}
