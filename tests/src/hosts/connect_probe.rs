//! A client that connects every two milliseconds without waiting for earlier attempts, so that timeouts do not delay
//! the detection of recovery.
//!
//! A refused connection is a response from the host; a greeting is a response from the server.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpSocket;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::probe::ProbeResponse;
use crate::stamps::boot_ns;

/// The interval between connection attempts.
const PAUSE: Duration = Duration::from_millis(2);

/// An attempt without a response is abandoned after this.
const WAIT: Duration = Duration::from_millis(100);

/// The responses so far, in order of arrival.
#[derive(Debug, Default)]
struct Responses {
    greetings: Vec<ProbeResponse>,
    refusals: Vec<u64>,
}

/// Opens connections until it is dropped.
#[derive(Debug)]
pub struct ConnectProbe {
    responses: Arc<Mutex<Responses>>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ConnectProbe {
    /// Starts to connect, in the network namespace of the calling thread.
    #[must_use]
    pub fn start(to: SocketAddr) -> Self {
        let (responses, should_stop) = (Arc::<Mutex<Responses>>::default(), Arc::<AtomicBool>::default());
        let (thread_responses, stop_flag) = (Arc::clone(&responses), Arc::clone(&should_stop));
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(connect_until(&stop_flag, to, &thread_responses));
        });
        Self { responses, should_stop, thread: Some(thread) }
    }

    /// Returns the first greeting under another token than this.
    #[must_use]
    pub fn other_than(&self, token: u64) -> Option<ProbeResponse> {
        self.lock().greetings.iter().find(|response| response.token != token).cloned()
    }

    /// Returns the last greeting so far under this token.
    #[must_use]
    pub fn last(&self, token: u64) -> Option<ProbeResponse> {
        self.lock().greetings.iter().rev().find(|response| response.token == token).cloned()
    }

    /// Returns the newest greeting.
    #[must_use]
    pub fn newest(&self) -> Option<ProbeResponse> {
        self.lock().greetings.last().cloned()
    }

    /// Returns how many greetings came.
    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().greetings.len()
    }

    /// Returns the time of the first response after this, even if that was a refused connection.
    #[must_use]
    pub fn first_response(&self, after: u64) -> Option<u64> {
        let responses = self.lock();
        let greetings = responses.greetings.iter().map(|response| response.at);
        greetings.chain(responses.refusals.iter().copied()).filter(|at| *at > after).min()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Responses> {
        self.responses.lock().expect("the lock is not poisoned")
    }
}

impl Drop for ConnectProbe {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

async fn connect_until(stop_flag: &AtomicBool, to: SocketAddr, responses: &Arc<Mutex<Responses>>) {
    let mut ticker = interval(PAUSE);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while !stop_flag.load(Ordering::Relaxed) {
        ticker.tick().await;
        let responses = Arc::clone(responses);
        tokio::spawn(async move {
            let Ok(outcome) = timeout(WAIT, connect_once(to)).await else { return };
            let mut responses = responses.lock().expect("the lock is not poisoned");
            match outcome {
                Ok(Some(response)) => responses.greetings.push(response),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => responses.refusals.push(boot_ns()),
                Ok(None) | Err(_) => {}
            }
        });
    }
}

async fn connect_once(to: SocketAddr) -> io::Result<Option<ProbeResponse>> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Avoid `TIME_WAIT`, because there are many connections.
    socket.set_zero_linger()?;
    let mut line = String::new();
    BufReader::new(socket.connect(to).await?).read_line(&mut line).await?;
    let greeting = line.strip_suffix('\n').and_then(|line| line.split_once(' '));
    Ok(greeting.and_then(|(machine, token)| {
        Some(ProbeResponse { at: boot_ns(), machine: machine.to_owned(), token: token.parse().ok()? })
    }))
}
