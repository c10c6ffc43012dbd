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

use super::{LEASES_EACH, TTL, Tally};

/// One of many.
pub(super) struct Program {
    pub(super) client: Client,
    pub(super) number: usize,
    pub(super) tally: Arc<Tally>,
}

impl Program {
    /// Opens its sessions, acquires its leases, and renews until it is stopped. Returns the latency of each request.
    pub(super) async fn run(self, sessions: usize) -> Vec<Duration> {
        let mut held: Vec<Renewal> = Vec::new();
        let mut due = Instant::now() + TTL / 4;
        let mut took = Vec::new();
        for number in 0..sessions {
            let session = self.open().await;
            for lease in 0..LEASES_EACH {
                self.acquire(session, format!("load/{}/{number}/{lease}", self.number)).await;
            }
            held.push(Renewal { session, known: Revision(u64::MAX) });
            if Instant::now() >= due {
                due += TTL / 4;
                self.renew(&mut held, &mut took).await;
            }
        }
        let mut back_from = 0;
        while !self.tally.stop.load(Ordering::Relaxed) {
            tokio::time::sleep_until(due).await;
            due = Instant::now() + TTL / 4;
            // Read before the request: a response from before an outage proves nothing about the time after it.
            let outages = self.tally.outages.load(Ordering::SeqCst);
            if self.renew(&mut held, &mut took).await && outages > back_from {
                back_from = outages;
                self.tally.back.fetch_add(1, Ordering::Relaxed);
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
        self.tally.granted.fetch_add(1, Ordering::Relaxed);
    }

    /// Renews all sessions, and retries while there is no leader and time remains. Returns whether it got a response.
    async fn renew(&self, held: &mut Vec<Renewal>, took: &mut Vec<Duration>) -> bool {
        let give_up = Instant::now() + TTL / 2;
        while Instant::now() < give_up {
            let began = Instant::now();
            if let Ok(Some(answers)) = self.client.renew(held.clone(), Duration::from_secs(2)).await {
                took.push(began.elapsed());
                let over: BTreeSet<SessionId> = held
                    .iter()
                    .zip(&answers)
                    .filter(|(_, answer)| matches!(answer, Renewed::Over))
                    .map(|(renewal, _)| renewal.session)
                    .collect();
                self.tally.over.fetch_add(over.len() as u64, Ordering::Relaxed);
                self.tally.renewed.fetch_add(answers.len() as u64, Ordering::Relaxed);
                held.retain(|renewal| !over.contains(&renewal.session));
                for (renewal, answer) in held.iter_mut().zip(&answers) {
                    if let Renewed::Alive { leases: Some(leases), .. } = answer {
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
