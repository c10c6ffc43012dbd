//! A client that opens many sessions, acquires their leases and renews them until stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::command::Acquire;
use leaseward_state::{Command, LeaseName, Reply, Revision, SessionId};
use tokio::time::{Instant, sleep};

use super::{Counters, LEASES_PER_SESSION, TTL};

/// A simulated client program.
pub(super) struct Program {
    pub(super) client: Client,
    pub(super) number: usize,
    pub(super) counters: Arc<Counters>,
}

impl Program {
    /// Opens its sessions, acquires its leases, and renews until it is stopped. Returns the latency of each request.
    pub(super) async fn run(self, sessions: usize) -> Vec<Duration> {
        let mut held: Vec<Renewal> = Vec::new();
        let mut due = Instant::now() + TTL / 4;
        let mut took = Vec::new();
        for number in 0..sessions {
            let session = self.open().await;
            for lease in 0..LEASES_PER_SESSION {
                self.acquire(session, format!("load/{}/{number}/{lease}", self.number)).await;
            }
            held.push(Renewal { session, known: Revision(u64::MAX) });
            if Instant::now() >= due {
                due += TTL / 4;
                self.renew(&mut held, &mut took).await;
            }
        }
        let mut recovered_outages = 0;
        while !self.counters.stop.load(Ordering::Relaxed) {
            tokio::time::sleep_until(due).await;
            due = Instant::now() + TTL / 4;
            // Read before the request: a response from before an outage proves nothing about the time after it.
            let outages = self.counters.outages.load(Ordering::SeqCst);
            if self.renew(&mut held, &mut took).await && outages > recovered_outages {
                recovered_outages = outages;
                self.counters.recovered.fetch_add(1, Ordering::Relaxed);
            }
        }
        took
    }

    async fn open(&self) -> SessionId {
        let ttl_ms = TTL.as_millis() as u64;
        loop {
            match self.client.write(Command::OpenSession { name: "load".into(), ttl_ms }).await {
                Ok(Reply::Session(session)) => return session,
                Ok(other) => panic!("{other:?}"),
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    async fn acquire(&self, session: SessionId, lease: String) {
        let lease = LeaseName::new(lease).expect("a name");
        let (holder, meta) = ("load".to_owned(), BTreeMap::new());
        let acquire = Acquire { lease, session, holder, wait: false, priority: 0, lock_delay_ms: 0, meta };
        while self.client.write(Command::Acquire(acquire.clone())).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        self.counters.granted.fetch_add(1, Ordering::Relaxed);
    }

    /// Renews all sessions, and retries while there is no leader and time remains. Returns whether it got a response.
    async fn renew(&self, held: &mut Vec<Renewal>, took: &mut Vec<Duration>) -> bool {
        let deadline = Instant::now() + TTL / 2;
        while Instant::now() < deadline {
            let began = Instant::now();
            if let Ok(Some(responses)) = self.client.renew(held.clone(), Duration::from_secs(2)).await {
                took.push(began.elapsed());
                let expired: BTreeSet<SessionId> = held
                    .iter()
                    .zip(&responses)
                    .filter(|(_, response)| matches!(response, Renewed::Over))
                    .map(|(renewal, _)| renewal.session)
                    .collect();
                self.counters.expired.fetch_add(expired.len() as u64, Ordering::Relaxed);
                self.counters.renewed.fetch_add(responses.len() as u64, Ordering::Relaxed);
                held.retain(|renewal| !expired.contains(&renewal.session));
                for (renewal, response) in held.iter_mut().zip(&responses) {
                    if let Renewed::Alive { leases: Some(leases), .. } = response {
                        renewal.known = leases.revision;
                    }
                }
                return true;
            }
            sleep(Duration::from_millis(20)).await;
        }
        false
    }
}
