//! Applies a peer's frames to connections in memory, and checks the limits on buffering.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use leaseward_os::TaskSet;
use tokio::io::{Empty, empty};
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::{Dial, handle_frame};
use crate::limits::{FRAMES_TO_SSH_MAX, TUNNEL_CONNECTIONS_MAX, WINDOW_BYTES};
use crate::remote::frame::Frame;

/// Voter 0 discards its input. The others refuse connections.
#[derive(Clone)]
struct Voters;

impl Dial for Voters {
    type Connection = Empty;

    async fn dial(&self, voter: u8) -> io::Result<Empty> {
        if voter == 0 { Ok(empty()) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
    }
}

/// Stops at the first protocol violation. Connections run only at a ping, so the input decides when they stall.
pub(crate) async fn check(frames: &[Frame]) {
    let (mut channels, mut tasks) = (BTreeMap::new(), TaskSet::new());
    let (outward, mut sent) = mpsc::channel(FRAMES_TO_SSH_MAX);
    for frame in frames {
        if handle_frame(frame.clone(), &mut channels, &mut tasks, Some(&Voters), &outward).is_err() {
            return;
        }
        if *frame == Frame::Ping {
            yield_now().await;
            while sent.try_recv().is_ok() {}
        }
        while let Some(done) = tasks.try_join_next() {
            match done {
                Ok(channel) => drop(channels.remove(&channel)),
                Err(error) => assert!(error.is_cancelled(), "{error}"),
            }
        }
        assert!(channels.len() <= TUNNEL_CONNECTIONS_MAX);
        for channel in channels.values() {
            assert!(channel.buffered.load(Ordering::Relaxed).max(channel.window.available_permits()) <= WINDOW_BYTES);
        }
    }
}
