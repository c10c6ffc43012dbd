//! Counts the bytes received on a connection, to tell an unresponsive voter from a slow one.
//!
//! Invariants:
//! - A peer that sends bytes, however slowly, or responds to pings is never abandoned.
//! - A peer that is stopped, or whose packets are lost, is abandoned within about a second.
//!
//! Long polls are not covered: they are silent by design, and constant pings would cost more than the polls.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{sleep, timeout};

use crate::limits::{PING_AFTER_IDLE, SEND_BYTES_PER_MS_MIN, SILENT_AFTER};

/// Counts received bytes. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct BytesReceived(Arc<AtomicU64>);

impl BytesReceived {
    /// Returns the number of bytes received so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Completes once nothing has arrived for a while, not even after a ping. `ping` sends the ping, and returns on its
    /// response or its timeout. `sent` bytes are queued ahead of it. Cancel safe.
    pub(crate) async fn silence<F: Future<Output = ()>>(&self, sent: usize, ping: impl Fn(Duration) -> F) {
        let time_limit = SILENT_AFTER + Duration::from_millis(sent as u64 / SEND_BYTES_PER_MS_MIN);
        loop {
            let before = self.bytes();
            sleep(PING_AFTER_IDLE).await;
            if self.bytes() != before {
                continue;
            }
            ping(time_limit).await;
            if self.bytes() == before {
                return;
            }
        }
    }
}

/// Runs `work` for as long as `counter` grows by `least` in each `interval`. Returns `None` once it does not.
pub(super) async fn while_growing<F: Future>(
    counter: impl Fn() -> u64,
    least: u64,
    interval: Duration,
    work: F,
) -> Option<F::Output> {
    let mut work = pin!(work);
    loop {
        let before = counter();
        match timeout(interval, &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if counter() - before < least => return None,
            Err(_) => {}
        }
    }
}

/// A stream that counts what it reads.
pub(crate) struct CountingReader<R> {
    stream: R,
    received: BytesReceived,
}

impl<R> CountingReader<R> {
    pub(crate) fn to(stream: R, received: BytesReceived) -> Self {
        Self { stream, received }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for CountingReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.received.0.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn every_received_byte_is_counted() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let (mut near, far) = tokio::io::duplex(64);
        let received = BytesReceived::default();
        let mut reader = CountingReader::to(far, received.clone());
        let mut buffer = [0; 3];
        for (chunk_bytes, total) in [(1, 1), (2, 3), (3, 6)] {
            near.write_all(&buffer[..chunk_bytes]).await.unwrap();
            reader.read_exact(&mut buffer[..chunk_bytes]).await.unwrap();
            assert_eq!(received.bytes(), total);
        }
        drop(near);
        assert_eq!((reader.read(&mut buffer).await.unwrap(), received.bytes()), (0, 6));
    }

    const LONG: Duration = Duration::from_secs(60);

    /// Returns the time until silence is detected, while `traffic` supplies bytes and `ping` handles the pings.
    async fn time_to_silence<F: Future<Output = ()>>(
        sent: usize,
        traffic: impl AsyncFnOnce(&BytesReceived),
        ping: impl Fn(BytesReceived, Duration) -> F,
    ) -> Option<Duration> {
        let (received, began) = (BytesReceived::default(), Instant::now());
        let silence = timeout(LONG, received.silence(sent, |time_limit| ping(received.clone(), time_limit)));
        let sending = async {
            traffic(&received).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            ended = silence => ended.ok().map(|()| began.elapsed()),
            () = sending => None,
        }
    }

    async fn ignore_ping(_: BytesReceived, time_limit: Duration) {
        sleep(time_limit).await;
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_peer_is_silent_after_a_second() {
        let after = time_to_silence(0, async |_| (), ignore_ping).await.unwrap();
        assert_eq!(after, PING_AFTER_IDLE + SILENT_AFTER);
        assert!(after <= Duration::from_secs(1));
        let after_large_request = time_to_silence(1 << 20, async |_| (), ignore_ping).await.unwrap();
        assert!(after_large_request > after + Duration::from_secs(8), "it was not sent before that");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_peer_is_not_silent() {
        let trickle = async |received: &BytesReceived| loop {
            sleep(Duration::from_millis(900)).await;
            received.0.fetch_add(1, Ordering::Relaxed);
        };
        assert_eq!(time_to_silence(0, trickle, ignore_ping).await, None);
        let until_it_stops = async |received: &BytesReceived| {
            for _ in 0..10 {
                sleep(Duration::from_millis(900)).await;
                received.0.fetch_add(1, Ordering::Relaxed);
            }
        };
        let after = time_to_silence(0, until_it_stops, ignore_ping).await.unwrap();
        assert!((9_000..11_000).contains(&after.as_millis()), "{after:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_responds_to_pings_is_not_silent() {
        let ping = async |received: BytesReceived, _: Duration| {
            sleep(Duration::from_millis(600)).await;
            received.0.fetch_add(30, Ordering::Relaxed);
        };
        assert_eq!(time_to_silence(0, async |_| (), ping).await, None);
    }
}
