//! A loss-based congestion control, for the streams on a link with a router queue. Like Reno, it sends more until the
//! queue overflows.

use std::task::Waker;
use std::time::Duration;

use leaseward_os::SendState;

use crate::clocks::WorldTime;

/// The payload of one packet.
const PACKET_BYTES: usize = 1_400;

/// The sending side of one stream.
pub(super) struct Congestion {
    window: usize,
    in_flight: usize,
    round_trip: WorldTime,
    round_trip_min: WorldTime,
    /// When the window was last halved. Until then it doubles with each round trip.
    halved_at: Option<WorldTime>,
    /// The writer that waits for an acknowledgement.
    pub(super) waker: Option<Waker>,
}

impl Congestion {
    pub(super) fn new(round_trip: WorldTime) -> Self {
        let window = 10 * PACKET_BYTES;
        Self { window, in_flight: 0, round_trip, round_trip_min: round_trip, halved_at: None, waker: None }
    }

    pub(super) fn room(&self) -> usize {
        self.window.saturating_sub(self.in_flight).min(PACKET_BYTES)
    }

    /// Records a packet. Returns the time until it is retransmitted, if the queue drops it.
    pub(super) fn send(&mut self, bytes: usize, is_dropped: bool, now: WorldTime) -> WorldTime {
        self.in_flight += bytes;
        if is_dropped && self.halved_at.is_none_or(|at| now > at + self.round_trip) {
            (self.window, self.halved_at) = ((self.window / 2).max(2 * PACKET_BYTES), Some(now));
        }
        if is_dropped { super::RETRANSMIT_AFTER + self.round_trip } else { 0 }
    }

    pub(super) fn acknowledge(&mut self, bytes: usize, round_trip: WorldTime) {
        if 2 * self.in_flight >= self.window {
            self.window += if self.halved_at.is_none() { bytes } else { bytes * PACKET_BYTES / self.window };
        }
        self.in_flight -= bytes;
        self.round_trip = (7 * self.round_trip + round_trip) / 8;
        self.round_trip_min = self.round_trip_min.min(round_trip);
    }

    pub(super) fn state(&self) -> SendState {
        let [round_trip, round_trip_min] = [self.round_trip, self.round_trip_min].map(Duration::from_nanos);
        SendState { queued: self.in_flight, window: self.window, round_trip, round_trip_min }
    }
}
