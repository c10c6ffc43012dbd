//! The send queue of one connection, bounded in frames and in bytes.
//!
//! Invariants:
//! - While the queue is full, senders wait in order of arrival. A frame counts until it is written.
//! - A frame larger than the whole budget is sent alone, so no frame waits forever.

use std::sync::Arc;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::limits::{FRAMES_WAITING_BYTES_MAX, FRAMES_WAITING_MAX};

/// The sending end of the queue. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    frames: mpsc::Sender<Frame>,
    capacity: Arc<Semaphore>,
}

/// The receiving end of the queue.
#[derive(Debug)]
pub(crate) struct Outgoing(mpsc::Receiver<Frame>);

/// A queued frame.
#[derive(Debug)]
struct Frame {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

/// The writer has ended: the connection is closed.
#[derive(Debug)]
pub(crate) struct Closed;

/// Returns both ends for one connection.
pub(crate) fn outbox() -> (Outbox, Outgoing) {
    let (frames, queue) = mpsc::channel(FRAMES_WAITING_MAX);
    (Outbox { frames, capacity: Arc::new(Semaphore::new(FRAMES_WAITING_BYTES_MAX)) }, Outgoing(queue))
}

impl Outbox {
    /// Waits for space in the queue, and queues a frame. Cancel safe: dropping the future queues nothing.
    pub(crate) async fn send(&self, bytes: Vec<u8>) -> Result<(), Closed> {
        let permits = bytes.len().min(FRAMES_WAITING_BYTES_MAX) as u32;
        let permit = Arc::clone(&self.capacity).acquire_many_owned(permits).await.map_err(|_| Closed)?;
        self.frames.send(Frame { bytes, _permit: permit }).await.map_err(|_| Closed)
    }
}

impl Outgoing {
    /// Writes the queued frames, until the stream breaks or every sender is dropped.
    pub(crate) async fn write_to(mut self, mut stream: impl AsyncWrite + Unpin) {
        while let Some(frame) = self.0.recv().await {
            // TLS may hold back the end of a frame until it is flushed.
            if stream.write_all(&frame.bytes).await.is_err() || stream.flush().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    const FRAME: usize = 1 << 20;

    #[tokio::test]
    async fn unwritten_frames_are_bounded_and_a_cancelled_send_queues_nothing() {
        let (outbox, outgoing) = outbox();
        let mut queued = 0;
        while outbox.send(vec![0; FRAME]).now_or_never().is_some() {
            queued += 1;
        }
        assert_eq!(queued, FRAMES_WAITING_BYTES_MAX / FRAME);
        // The last frame was not queued, and even a small one must wait.
        assert!(outbox.send(vec![0; 1]).now_or_never().is_none());
        let (mut reads, writes) = duplex(FRAME / 2);
        let writing = tokio::spawn(outgoing.write_to(writes));
        let larger_than_all = outbox.send(vec![1; FRAMES_WAITING_BYTES_MAX + 1]);
        let reading = async {
            let mut all = vec![0; queued * FRAME + FRAMES_WAITING_BYTES_MAX + 1];
            reads.read_exact(&mut all).await.expect("all of it");
            assert!(
                all[..queued * FRAME].iter().all(|byte| *byte == 0)
                    && all[queued * FRAME..].iter().all(|byte| *byte == 1)
            );
        };
        let (sent, ()) = tokio::join!(larger_than_all, reading);
        sent.expect("an oversized frame is sent alone");
        // A sender that waits for space fails when the writer ends.
        writing.abort();
        writing.await.expect_err("it was aborted");
        outbox.send(vec![0; FRAME]).await.expect_err("closed");
    }
}
