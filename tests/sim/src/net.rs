//! The simulated network: TCP-like streams between hosts, with delays and partitions in each direction.
//!
//! Bytes arrive once and in order, or the stream breaks. Bytes blocked by a partition are retransmitted. A process that
//! exits closes its streams. A machine that loses power closes nothing, and its peers notice after the same delay as
//! with a real kernel. Packet loss, duplication and reordering are modelled as delay, which is all that a stream
//! exposes. Streams on one path share its bandwidth. Windows are modelled only on a link with a router queue.

mod congestion;
mod stream;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use leaseward_raft::limits::UNACKNOWLEDGED_MAX;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::congestion::Congestion;
use crate::clocks::{MS, WorldTime};
use crate::trace::Trace;

pub use stream::{Listener, Stream, connect, listen};

/// The retransmission delay for packets that a partition blocks.
const RETRANSMIT_AFTER: WorldTime = 200 * MS;

/// The interval at which streams are checked for timeouts.
const POLL_INTERVAL: WorldTime = 250 * MS;

/// The network. Clones share it.
#[derive(Clone)]
pub struct Net(Arc<Mutex<Inner>>);

struct Inner {
    random: SmallRng,
    trace: Trace,
    nodes: Vec<Node>,
    /// From one host to another.
    links: Vec<Vec<Link>>,
    /// When each link has transmitted its queue.
    busy_until: Vec<Vec<WorldTime>>,
    events: BinaryHeap<Reverse<(WorldTime, u64, Event)>>,
    sequence: u64,
    streams: BTreeMap<u64, Pair>,
    last_checked: WorldTime,
    delivered: u64,
}

struct Node {
    address: SocketAddr,
    powered: bool,
    listening: Option<Backlog>,
    firewall: Option<Firewall>,
}

/// The incoming packets that a host drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    /// Those of every connection that another host opened.
    Port,
    /// Those that open a connection.
    NewConnections,
    /// Those of more than this many bytes.
    LargerThan(usize),
}

#[derive(Default)]
struct Backlog {
    id: u64,
    arrived: VecDeque<u64>,
    waker: Option<Waker>,
}

/// One direction between two hosts.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    /// Nothing comes through.
    pub cut: bool,
    /// The shortest and the longest delay of a packet.
    pub delay: (WorldTime, WorldTime),
    /// The bandwidth. Excess bytes queue. `None` is unlimited.
    pub bytes_per_ms: Option<u64>,
    /// How long that queue may get before it drops packets. `None` is unlimited.
    pub queue: Option<WorldTime>,
    /// The percentage of packets that are lost, and retransmitted with backoff.
    pub loses_percent: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// The first packet of a stream is there.
    Open(u64),
    /// The response to it.
    Opened(u64, bool),
    /// The next bytes of a stream, from this end.
    Bytes(u64, usize),
    /// This end gets the acknowledgement of so many bytes, after this round trip.
    Acknowledged(u64, usize, usize, WorldTime),
    /// This end learns that the stream is broken.
    Broken(u64, usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Opening {
    Pending,
    Open,
    Refused,
}

struct Pair {
    opening: Opening,
    ends: [End; 2],
    /// Since when the stream has been blocked.
    blocked_since: Option<WorldTime>,
}

#[derive(Default)]
struct End {
    host: usize,
    /// What arrived here.
    arrived: VecDeque<u8>,
    /// What this end sent and has not arrived; `None` is its end.
    sent: VecDeque<Option<Vec<u8>>>,
    last_at: WorldTime,
    ended: bool,
    broken: bool,
    /// The program does not have it any more.
    dropped: bool,
    /// The machine does not know it any more.
    lost: bool,
    waker: Option<Waker>,
    congestion: Option<Congestion>,
}

impl Net {
    /// Returns a network of these hosts.
    #[must_use]
    pub fn new(seed: u64, addresses: &[SocketAddr], trace: Trace) -> Self {
        let nodes =
            addresses.iter().map(|address| Node { address: *address, powered: false, listening: None, firewall: None });
        let default_link = Link { cut: false, delay: (MS, 2 * MS), bytes_per_ms: None, queue: None, loses_percent: 0 };
        let inner = Inner {
            random: SmallRng::seed_from_u64(seed),
            trace,
            nodes: nodes.collect(),
            links: vec![vec![default_link; addresses.len()]; addresses.len()],
            busy_until: vec![vec![0; addresses.len()]; addresses.len()],
            events: BinaryHeap::new(),
            sequence: 0,
            streams: BTreeMap::new(),
            last_checked: 0,
            delivered: 0,
        };
        Self(Arc::new(Mutex::new(inner)))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// Changes one direction between two hosts.
    pub fn link(&self, from: usize, to: usize, change: impl FnOnce(&mut Link)) {
        change(&mut self.lock().links[from][to]);
    }

    /// Sets or removes a host's firewall.
    pub fn firewall(&self, host: usize, firewall: Option<Firewall>) {
        self.lock().nodes[host].firewall = firewall;
    }

    /// Returns whether nothing comes through in this direction.
    #[must_use]
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.lock().links[from][to].cut
    }

    /// Returns how long a packet would now wait in the queue of this direction.
    #[must_use]
    pub fn backlog(&self, from: usize, to: usize, now: WorldTime) -> WorldTime {
        self.lock().busy_until[from][to].saturating_sub(now)
    }

    /// Draws how long a packet takes between a host and the last one. Returns `None` if either direction is cut.
    pub(crate) fn delay_to_last(&self, host: usize) -> Option<WorldTime> {
        let last = self.lock().nodes.len() - 1;
        (!self.is_cut(host, last) && !self.is_cut(last, host)).then(|| self.lock().delay(host, last))
    }

    /// Sets whether a host has power. Without it, its streams are lost, and their peers are not notified.
    pub fn power(&self, host: usize, powered: bool) {
        let mut inner = self.lock();
        inner.nodes[host].powered = powered;
        if !powered {
            inner.nodes[host].listening = None;
            for pair in inner.streams.values_mut() {
                for end in pair.ends.iter_mut().filter(|end| end.host == host) {
                    end.lost = true;
                }
            }
        }
    }

    /// Breaks every stream between two hosts, like a firewall that has lost its state.
    pub fn reset(&self, first: usize, other: usize, now: WorldTime) {
        let mut inner = self.lock();
        let ids: Vec<u64> =
            inner.streams.iter().filter(|(_, pair)| pair.is_between(first, other)).map(|(id, _)| *id).collect();
        for id in ids {
            inner.push(now, Event::Broken(id, 0));
            inner.push(now, Event::Broken(id, 1));
        }
    }

    /// Returns how many packets arrived so far.
    #[must_use]
    pub fn delivered(&self) -> u64 {
        self.lock().delivered
    }

    /// Delivers the packets that are due by `now`.
    pub fn deliver(&self, now: WorldTime) {
        let mut wakers = Vec::new();
        {
            let mut inner = self.lock();
            while inner.events.peek().is_some_and(|Reverse((at, ..))| *at <= now) {
                let Some(Reverse((_, _, event))) = inner.events.pop() else { break };
                inner.handle(event, now, &mut wakers);
            }
            if now >= inner.last_checked + POLL_INTERVAL {
                inner.last_checked = now;
                inner.check_timeouts(now);
            }
        }
        for waker in wakers {
            waker.wake();
        }
    }
}

impl Pair {
    /// Returns whether a firewall drops the next packet from this end. The end 0 has opened the stream.
    fn is_blocked(&self, side: usize, nodes: &[Node]) -> bool {
        let (from, to) = (&self.ends[side], self.ends[1 - side].host);
        match nodes[to].firewall.filter(|_| from.host != to) {
            Some(Firewall::Port) => side == 0,
            Some(Firewall::LargerThan(bytes)) => {
                matches!(from.sent.front(), Some(Some(packet)) if packet.len() > bytes)
            }
            Some(Firewall::NewConnections) | None => false,
        }
    }

    fn is_between(&self, first: usize, other: usize) -> bool {
        let hosts = (self.ends[0].host, self.ends[1].host);
        hosts == (first, other) || hosts == (other, first)
    }
}

impl Inner {
    fn push(&mut self, at: WorldTime, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((at, self.sequence, event)));
    }

    fn delay(&mut self, from: usize, to: usize) -> WorldTime {
        if from == to {
            return MS / 10;
        }
        let Link { delay: (low, high), loses_percent, .. } = self.links[from][to];
        let mut lost_for = 0;
        while loses_percent > 0 && self.random.random_ratio(loses_percent.into(), 100) {
            lost_for = 2 * lost_for + RETRANSMIT_AFTER + 2 * high;
        }
        lost_for + self.random.random_range(low..=high)
    }

    /// Returns when these bytes are transmitted, after those already queued on the link.
    fn transmitted_at(&mut self, from: usize, to: usize, now: WorldTime, bytes: usize) -> WorldTime {
        let Some(bytes_per_ms) = self.links[from][to].bytes_per_ms.filter(|_| from != to) else { return now };
        let busy = &mut self.busy_until[from][to];
        *busy = now.max(*busy) + bytes as WorldTime * MS / bytes_per_ms.max(1);
        *busy
    }

    /// Returns the congestion control of a stream's end, if its link has a router queue.
    fn congestion(&mut self, id: u64, side: usize) -> Option<&mut Congestion> {
        let ends = &mut self.streams.get_mut(&id)?.ends;
        let (from, to) = (ends[side].host, ends[1 - side].host);
        self.links[from][to].queue.filter(|_| from != to)?;
        let round_trip = self.links[from][to].delay.0 + self.links[to][from].delay.0;
        Some(ends[side].congestion.get_or_insert_with(|| Congestion::new(round_trip)))
    }

    /// Sends one packet of a stream, after those before it.
    fn send(&mut self, id: u64, side: usize, now: WorldTime, packet: Option<Vec<u8>>) {
        let Some(pair) = self.streams.get(&id) else { return };
        let (from, to) = (pair.ends[side].host, pair.ends[1 - side].host);
        let bytes = packet.as_ref().map_or(0, Vec::len);
        let is_dropped = self.links[from][to].queue.is_some_and(|queue| self.busy_until[from][to] > now + queue);
        let mut at = self.transmitted_at(from, to, now, bytes) + self.delay(from, to);
        if let Some(congestion) = self.congestion(id, side) {
            at += congestion.send(bytes, is_dropped, now);
            let acknowledged = at + self.delay(to, from);
            self.push(acknowledged, Event::Acknowledged(id, side, bytes, acknowledged - now));
        }
        let Some(pair) = self.streams.get_mut(&id) else { return };
        let end = &mut pair.ends[side];
        end.last_at = end.last_at.max(at);
        end.sent.push_back(packet);
        let at = end.last_at;
        tracing::trace!(sent_ms = now / MS, from, to, stream = id, bytes, delay_ms = (at - now) / MS, "packet");
        self.push(at, Event::Bytes(id, side));
    }

    fn handle(&mut self, event: Event, now: WorldTime, wakers: &mut Vec<Waker>) {
        match event {
            Event::Open(id) => self.open(id, now, wakers),
            Event::Opened(id, open) => {
                let Some(pair) = self.streams.get_mut(&id) else { return };
                if self.links[pair.ends[1].host][pair.ends[0].host].cut {
                    return self.push(now + RETRANSMIT_AFTER, event);
                }
                pair.opening = if open { Opening::Open } else { Opening::Refused };
                wakers.extend(pair.ends[0].waker.take());
            }
            Event::Bytes(id, side) => self.arrive(id, side, now, wakers),
            Event::Acknowledged(id, side, bytes, round_trip) => {
                if let Some(congestion) = self.streams.get_mut(&id).and_then(|it| it.ends[side].congestion.as_mut()) {
                    congestion.acknowledge(bytes, round_trip);
                    wakers.extend(congestion.waker.take());
                }
            }
            Event::Broken(id, side) => {
                let Some(pair) = self.streams.get_mut(&id) else { return };
                pair.ends[side].broken = true;
                wakers.extend(pair.ends[side].waker.take());
            }
        }
    }

    fn open(&mut self, id: u64, now: WorldTime, wakers: &mut Vec<Waker>) {
        let Some(pair) = self.streams.get(&id) else { return };
        let (from, to) = (pair.ends[0].host, pair.ends[1].host);
        if pair.ends[0].lost || !self.nodes[to].powered {
            return;
        }
        let is_dropped = matches!(self.nodes[to].firewall, Some(Firewall::Port | Firewall::NewConnections));
        if from != to && (self.links[from][to].cut || is_dropped) {
            return self.push(now + RETRANSMIT_AFTER, Event::Open(id));
        }
        let return_delay = self.delay(to, from);
        let accepted = match &mut self.nodes[to].listening {
            Some(backlog) => {
                backlog.arrived.push_back(id);
                wakers.extend(backlog.waker.take());
                true
            }
            None => false,
        };
        self.push(now + return_delay, Event::Opened(id, accepted));
    }

    fn arrive(&mut self, id: u64, side: usize, now: WorldTime, wakers: &mut Vec<Waker>) {
        let Some(pair) = self.streams.get_mut(&id) else { return };
        let (from, to) = (pair.ends[side].host, pair.ends[1 - side].host);
        if !self.nodes[to].powered || (from != to && self.links[from][to].cut) || pair.is_blocked(side, &self.nodes) {
            return self.push(now + RETRANSMIT_AFTER, Event::Bytes(id, side));
        }
        let Some(packet) = pair.ends[side].sent.pop_front() else { return };
        self.delivered += 1;
        let end = &mut pair.ends[1 - side];
        if end.lost || (end.dropped && packet.is_some()) {
            // The other kernel does not know the stream, and resets it.
            let return_delay = self.delay(to, from);
            return self.push(now + return_delay, Event::Broken(id, side));
        }
        self.trace.bytes(now, id * 2 + side as u64, packet.as_deref().unwrap_or_default());
        match packet {
            Some(bytes) => end.arrived.extend(bytes),
            None => end.ended = true,
        }
        wakers.extend(end.waker.take());
    }

    /// Breaks streams that have been silent for as long as a kernel waits, and removes those that both ends have
    /// dropped.
    fn check_timeouts(&mut self, now: WorldTime) {
        let wait = UNACKNOWLEDGED_MAX.as_nanos() as u64;
        let mut broken = Vec::new();
        for (id, pair) in &mut self.streams {
            let [first, other] = [pair.ends[0].host, pair.ends[1].host];
            let dead = !self.nodes[first].powered || !self.nodes[other].powered;
            let cut = first != other && (self.links[first][other].cut || self.links[other][first].cut);
            if !dead && !cut && !(0..2).any(|side| pair.is_blocked(side, &self.nodes)) {
                pair.blocked_since = None;
                // A machine that was started again does not know the stream.
                for side in 0..2 {
                    if pair.ends[1 - side].lost && !pair.ends[side].broken {
                        broken.push((*id, side));
                    }
                }
                continue;
            }
            let since = *pair.blocked_since.get_or_insert(now);
            if now >= since + wait {
                broken.extend([(*id, 0), (*id, 1)]);
            }
        }
        for (id, side) in broken {
            self.push(now + MS, Event::Broken(id, side));
        }
        self.streams.retain(|_, pair| !pair.ends.iter().all(|end| end.dropped || end.lost));
    }
}
