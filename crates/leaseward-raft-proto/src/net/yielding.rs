//! Slows a bulk transfer down before it fills a slow link's queue, in which renewals would wait or be dropped.
//!
//! A loss-based congestion control sends faster until the queue overflows. So the sender watches the round trip of its
//! own socket, as LEDBAT does (RFC 6817), and limits its unacknowledged bytes once that rises. The receiver takes no
//! part, and may run any release.
//!
//! Invariants:
//! - While a LAN has no queue, no write waits for a timer.
//! - A transfer never stops, even if other software keeps the queue full.
//! - A delay that outlasts the slowest sending counts as distance, but only up to [`ROUTE_ROUND_TRIP_MAX`].

use std::io::{
    IoSlice, {self},
};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use leaseward_os::{SendState, limit_unsent};
use leaseward_state::rules::SafetyRule;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::net::path::Path;
use crate::runtime::duplex::Socket;

/// The delay that transfers may add to a round trip.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

/// The bytes between two looks at the socket. Half as many may wait in it. They are sent whatever happens.
const STEP_BYTES: usize = 16 << 10;

/// The bytes per second that the slowed transfers of a process may always send together. Five voters then take a third
/// of 2 Mbit/s.
const SHARED_RATE_MIN: f64 = 16_000.0;

/// The bytes that each of them may always have in flight: one packet.
const WINDOW_MIN: usize = 1_400;

/// A window that has grown to this size limits nothing, and ends.
const WINDOW_MAX: usize = 8 << 20;

/// A path with a longer round trip leaves the site.
const LAN_ROUND_TRIP_MAX: Duration = Duration::from_millis(5);

/// After a longer pause, the next write begins a new transfer.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// A queue of our own has emptied after this time at the lowest rate.
const DRAIN_TIME: Duration = Duration::from_secs(10);

/// The longest round trip that is accepted as a changed route. It bounds the queue that transfers build if they mistake
/// each other's delay for distance.
const ROUTE_ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

/// The number of [`Window`]s in this process.
static WINDOWS: AtomicUsize = AtomicUsize::new(0);

/// The limit on the unacknowledged bytes of a transfer that has met a queue.
#[derive(Debug)]
struct Window {
    bytes: usize,
    /// The effect of a change shows only after a round trip.
    next_change: Instant,
    /// The bytes that were written since the last change. The kernel's average needs several packets to follow it.
    written: usize,
    /// Since when it has had its smallest size without a break, and the shortest round trip in that time.
    smallest: Option<(Instant, Duration)>,
}

impl Window {
    fn new(now: Instant) -> Self {
        WINDOWS.fetch_add(1, Ordering::Relaxed);
        Self { bytes: WINDOW_MAX, next_change: now, written: 0, smallest: None }
    }

    fn adjust(&mut self, state: &SendState, now: Instant) {
        if now < self.next_change {
            return;
        }

        let delay = queue_delay(state);
        if delay > QUEUE_DELAY_MAX {
            // Empty the queue. A transfer that began while it was full then learns the true round trip.
            let on_the_wire = state.round_trip_min.div_duration_f64(state.round_trip);
            let share = (SHARED_RATE_MIN * state.round_trip.as_secs_f64()) as usize / WINDOWS.load(Ordering::Relaxed);
            let least = share.max(WINDOW_MIN);
            self.bytes = least.max((self.bytes.min(state.queued) as f64 * on_the_wire * 0.9) as usize);
            (self.next_change, self.written) = (now + 2 * state.round_trip, 0);

            let (since, shortest) = self.smallest.unwrap_or((now, state.round_trip));
            self.smallest = (self.bytes == least).then(|| (since, shortest.min(state.round_trip)));
            return;
        }

        self.smallest = None;
        if self.written >= STEP_BYTES {
            // The fixed part lets a small window catch up with a large one.
            self.bytes += WINDOW_MIN / 2 + self.bytes / if delay < QUEUE_DELAY_MAX / 4 { 4 } else { 16 };
            (self.next_change, self.written) = (now + state.round_trip, 0);
        }
    }

    /// Returns the path's new round trip, if the slowest sending has not shortened it.
    fn changed_route(&self, now: Instant) -> Option<Duration> {
        let (since, shortest) = self.smallest?;
        (now >= since + DRAIN_TIME && shortest <= ROUTE_ROUND_TRIP_MAX).then_some(shortest)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        WINDOWS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn queue_delay(state: &SendState) -> Duration {
    state.round_trip.saturating_sub(state.round_trip_min)
}

/// A socket that counts what it sends, and yields to other traffic while its [`Path`] carries bulk.
pub struct Yielding<S> {
    socket: S,
    path: Path,
    /// The bytes that were written since the last look at the socket.
    unchecked: usize,
    /// The bytes that the current transfer has written, and the time of its last look at the socket.
    transfer: (usize, Option<Instant>),
    is_unsent_limited: bool,
    window: Option<Window>,
    /// The round trip of a route that has become longer, or zero. The kernel keeps the old one for five minutes.
    route: Duration,
    pause: Option<Pin<Box<Sleep>>>,
}

impl<S: Socket> Yielding<S> {
    /// Wraps a socket, below TLS.
    pub fn new(socket: S, path: Path) -> Self {
        Self {
            socket,
            path,
            unchecked: 0,
            transfer: (0, None),
            is_unsent_limited: false,
            window: None,
            route: Duration::ZERO,
            pause: None,
        }
    }

    /// Waits until some of `wanted` bytes may be written, and returns how many.
    fn poll_room(&mut self, context: &mut Context<'_>, wanted: usize) -> Poll<usize> {
        let is_small = self.window.is_none() && self.unchecked + wanted < STEP_BYTES;
        if is_small || !self.path.yields() || SafetyRule::BulkYields.is_disabled() {
            return Poll::Ready(wanted);
        }
        if !std::mem::replace(&mut self.is_unsent_limited, true) {
            self.socket.limit_unsent(STEP_BYTES as u32 / 2);
        }

        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            let Some(state) = self.socket.send_state() else { return Poll::Ready(wanted) };
            self.unchecked = 0;

            let room = self.room(&state, Instant::now());
            if room >= wanted.min(WINDOW_MIN) {
                return Poll::Ready(room.min(wanted));
            }
            // The kernel does not report an acknowledgement.
            self.pause = Some(Box::pin(sleep((state.round_trip / 8).min(QUEUE_DELAY_MAX / 4))));
        }
    }

    fn room(&mut self, state: &SendState, now: Instant) -> usize {
        let (written, last_look) = &mut self.transfer;
        if last_look.replace(now).is_some_and(|at| now > at + PAUSE_MAX + state.round_trip) {
            *written = 0;
            self.window.iter_mut().for_each(|window| window.smallest = None);
        }

        // A route may also become shorter again.
        self.route = self.route.min(state.round_trip);
        let state = &SendState { round_trip_min: state.round_trip_min.max(self.route), ..*state };

        if self.window.is_none() && queue_delay(state) <= QUEUE_DELAY_MAX {
            let room = state.window.max(STEP_BYTES);
            if state.round_trip_min <= LAN_ROUND_TRIP_MAX {
                return room;
            }
            // Many members start at once. The kernel's first ten packets for each would fill the queue before any
            // sender could notice. So start with two, and grow by half in each round trip.
            return room.min((*written / 3).max(2 * WINDOW_MIN).saturating_sub(state.queued));
        }

        let window = self.window.get_or_insert_with(|| Window::new(now));
        window.adjust(state, now);
        let room = window.bytes.saturating_sub(state.queued);
        if let Some(route) = window.changed_route(now) {
            (self.route, self.window, self.transfer.0) = (route, None, 0);
        }
        self.window.take_if(|window| window.bytes >= WINDOW_MAX);
        room
    }

    fn record(&mut self, written: io::Result<usize>) -> Poll<io::Result<usize>> {
        Poll::Ready(written.inspect(|bytes| {
            self.unchecked = self.unchecked.saturating_add(*bytes).min(STEP_BYTES);
            self.transfer.0 = self.transfer.0.saturating_add(*bytes);
            self.window.iter_mut().for_each(|window| window.written += bytes);
            self.path.record_sent(*bytes);
        }))
    }
}

impl<S: Socket> AsyncRead for Yielding<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: Socket> AsyncWrite for Yielding<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let room = ready!(self.poll_room(cx, bytes.len()));
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, &bytes[..room]));
        self.record(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wanted = parts.iter().map(|part| part.len()).sum();
        let room = ready!(self.poll_room(cx, wanted));
        let socket = Pin::new(&mut self.socket);
        let written = match parts.iter().find(|part| !part.is_empty()) {
            Some(first) if room < wanted => ready!(socket.poll_write(cx, &first[..room.min(first.len())])),
            _ => ready!(socket.poll_write_vectored(cx, parts)),
        };
        self.record(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl Socket for TcpStream {
    fn send_state(&self) -> Option<SendState> {
        // A connection that was reset keeps its queue, and only a write reports the error.
        SendState::of(self.as_fd()).filter(|_| self.peer_addr().is_ok())
    }

    fn limit_unsent(&mut self, bytes: u32) {
        limit_unsent(self.as_fd(), bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sender() -> Yielding<Box<dyn crate::net::transport::Duplex>> {
        Yielding::new(Box::new(tokio::io::empty()), Path::for_bulk())
    }

    #[test]
    fn each_transfer_to_another_site_starts_with_two_packets() {
        for (millis, first) in [(1, 1 << 20), (30, 2 * WINDOW_MIN)] {
            let (mut sender, now, round_trip) = (sender(), Instant::now(), Duration::from_millis(millis));
            let state = SendState { queued: 0, window: 1 << 20, round_trip, round_trip_min: round_trip };
            assert_eq!(sender.room(&state, now), first);
            assert!(sender.record(Ok(3 << 20)).is_ready());
            assert_eq!([now, now + 2 * PAUSE_MAX].map(|now| sender.room(&state, now)), [1 << 20, first]);
        }
    }

    /// Sends for a minute over a link whose congestion control never backs off. Returns the longest delay that the
    /// transfer adds after its first round trips, and the share of the bandwidth that it gets, in percent.
    fn send(bytes_per_ms: usize, round_trip_ms: usize, foreign_queue_ms: usize) -> (usize, usize) {
        let mut sender = sender();
        let (mut now, mut queued, mut longest, mut sent) = (Instant::now(), STEP_BYTES, 0, 0);
        let (millis, mut elapsed) = (|ms: usize| Duration::from_millis(ms as u64), 0);
        while elapsed < 60_000 {
            let took = (queued / bytes_per_ms).max(round_trip_ms + foreign_queue_ms);
            longest = if elapsed < 10_000 { 0 } else { longest.max(took - round_trip_ms - foreign_queue_ms) };
            (now, elapsed, sent) = (now + millis(took), elapsed + took, sent + queued);

            let state =
                SendState { queued, window: queued, round_trip: millis(took), round_trip_min: millis(round_trip_ms) };
            assert!(sender.record(Ok(queued)).is_ready());
            let room = sender.room(&state, now);
            queued = sender.window.as_ref().map_or(queued + room, |window| window.bytes);
        }
        (longest, sent * 100 / (elapsed * bytes_per_ms))
    }

    #[test]
    fn transfer_uses_most_of_a_link_and_keeps_its_queue_short() {
        for (bytes_per_ms, round_trip_ms) in [(250, 1), (250, 30), (250, 400), (1_250, 30), (12_500, 100)] {
            let (delay_ms, percent) = send(bytes_per_ms, round_trip_ms, 0);
            assert!(delay_ms < 150 && percent > 85, "{bytes_per_ms} {round_trip_ms}: {delay_ms} ms, {percent}%");
        }
        assert!(send(250, 30, 1_000).1 >= 5, "other software keeps the queue full");
    }

    #[test]
    fn transfer_speeds_up_again_on_a_route_that_has_become_longer() {
        for (bytes_per_ms, round_trip_ms, added_ms) in [(1_250, 1, 180), (1_250, 30, 120), (12_500, 1, 290)] {
            let (delay_ms, percent) = send(bytes_per_ms, round_trip_ms, added_ms);
            // Like a new transfer, it overshoots once, by less than a round trip.
            let is_brief = delay_ms < 200.max(round_trip_ms + added_ms);
            assert!(is_brief && percent > 50, "{bytes_per_ms} {added_ms}: {delay_ms} ms, {percent}%");
        }
        let (delay_ms, percent) = send(1_250, 30, 400);
        assert!(delay_ms == 0 && percent < 5, "a long queue is no route: {delay_ms} ms, {percent}%");
    }
}
