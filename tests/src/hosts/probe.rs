//! A client that probes a server repeatedly, each time on a new connection, to measure the outage that users would see.
//!
//! Only a response counts as success, and each response identifies its sender.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::stamps::boot_ns;

/// The pause between a response and the next probe.
const PAUSE: Duration = Duration::from_millis(5);

/// The timeout of a probe. A switch drops probes until it learns where the address went.
const WAIT: Duration = Duration::from_millis(50);

/// One response to a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResponse {
    /// When it arrived, in nanoseconds of the boot clock.
    pub at: u64,
    /// The host that responded.
    pub machine: String,
    /// The token under which it did.
    pub token: u64,
}

/// Probes an address until it is dropped.
#[derive(Debug)]
pub struct Probe {
    to: SocketAddr,
    responses: Arc<Mutex<Vec<ProbeResponse>>>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Probe {
    /// Starts to probe, in the network namespace of the calling thread.
    #[must_use]
    pub fn start(to: SocketAddr) -> Self {
        let (responses, should_stop) = (Arc::<Mutex<Vec<ProbeResponse>>>::default(), Arc::<AtomicBool>::default());
        let (thread_responses, stop_flag) = (Arc::clone(&responses), Arc::clone(&should_stop));
        let thread = std::thread::spawn(move || {
            while !stop_flag.load(Ordering::Relaxed) {
                if let Some(response) = probe_once(to) {
                    thread_responses.lock().expect("the lock is not poisoned").push(response);
                }
                std::thread::sleep(PAUSE);
            }
        });
        Self { to, responses, should_stop, thread: Some(thread) }
    }

    /// Returns the responses so far.
    #[must_use]
    pub fn responses(&self) -> Vec<ProbeResponse> {
        self.responses.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns the newest response, if it came after `since`.
    #[must_use]
    pub fn newest(&self, since: u64) -> Option<ProbeResponse> {
        self.responses().pop().filter(|response| response.at > since)
    }

    /// Returns the first response under a greater token.
    #[must_use]
    pub fn after(&self, token: u64) -> Option<ProbeResponse> {
        self.responses().into_iter().find(|response| response.token > token)
    }

    /// Returns the longest time without a response that ended after `since`, up to now.
    #[must_use]
    pub fn longest_gap(&self, since: u64) -> Duration {
        longest_gap(&self.responses(), since, boot_ns())
    }

    /// Returns and prints the longest gap, after checking that no older token responded after a newer one.
    ///
    /// # Panics
    /// If one did, or if the gap is longer than this.
    #[track_caller]
    pub fn check_gap(&self, description: &str, since: u64, at_most: Duration) -> Duration {
        let responses = self.responses();
        for pair in responses.windows(2) {
            assert!(pair[0].token <= pair[1].token, "two owners: {:?}, then {:?}", pair[0], pair[1]);
        }
        let gap = longest_gap(&responses, since, boot_ns());
        println!("{description}: {} did not respond for {gap:?} at most, of {} responses", self.to, responses.len());
        assert!(gap <= at_most, "{description}: {} was silent for {gap:?}; {at_most:?} are allowed", self.to);
        gap
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn longest_gap(responses: &[ProbeResponse], since: u64, now: u64) -> Duration {
    let ends = responses.iter().skip(1).map(|response| response.at).chain([now]);
    let gaps = responses.iter().zip(ends).filter(|(_, end)| *end > since).map(|(response, end)| end - response.at);
    Duration::from_nanos(gaps.max().unwrap_or(u64::MAX))
}

fn probe_once(to: SocketAddr) -> Option<ProbeResponse> {
    let stream = TcpStream::connect_timeout(&to, WAIT).ok()?;
    let (machine, token) = greeting(&stream, WAIT)?;
    Some(ProbeResponse { at: boot_ns(), machine, token })
}

/// Reads who is there: the first line on every connection.
#[must_use]
pub fn greeting(stream: &TcpStream, wait: Duration) -> Option<(String, u64)> {
    stream.set_read_timeout(Some(wait)).ok()?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).ok()?;
    let (machine, token) = line.strip_suffix('\n')?.split_once(' ')?;
    Some((machine.to_owned(), token.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_is_one_that_ended_since_and_may_be_the_one_until_now() {
        let responses: Vec<ProbeResponse> =
            [10, 40, 45, 55].map(|at| ProbeResponse { at, machine: "h1".to_owned(), token: 1 }).to_vec();
        let gap = |since, now| longest_gap(&responses, since, now).as_nanos();
        assert_eq!((gap(0, 56), gap(42, 56), gap(42, 99)), (30, 10, 44));
        assert_eq!(longest_gap(&[], 0, 5), Duration::from_nanos(u64::MAX), "no response at all is not a short gap");
    }
}
