//! Fetches a member's config content from the voters: local ones first, and round-robin among equals.
//!
//! Invariants:
//! - Large transfers use their own connections. The caller verifies the bytes.
//! - After a failure, the next voter is tried. A voter that lacks a blob costs one request, and a dead one costs no
//!   time. An unresponsive one costs about a second, then nothing until it responds again.
//! - A voter that returned wrong content is tried last for a minute.
//! - A slow voter is abandoned for one that may be faster. If all are slow, the local link is the cause, and a transfer
//!   continues while bytes arrive.

mod voter;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::SetName;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_sync::BlobStore;
use leaseward_sync::member::{ArrivalFuture, Blob, BlobFuture, BlobsFuture, DeltaFuture, FetchError, Source, Supplied};
use tracing::debug;

use self::voter::Voter;
use crate::client::Client;
use crate::limits::DELTA_WITHIN;

/// The timeout of a blob request, after which another voter is tried.
const BLOBS_TIMEOUT: Duration = Duration::from_secs(20);

/// The content of a voter in this process, which needs no transfer.
pub(crate) trait LocalVoter: Send + Sync + 'static {
    fn store(&self) -> &BlobStore;

    /// Returns the delta between two manifests of a set, if the voter has applied an entry with it.
    fn committed(&self, set: &SetName, base: Digest, next: Digest) -> Option<SharedBytes>;

    /// Returns whether one of these blobs is in transit to the voter.
    fn is_receiving(&self, digests: &[Digest]) -> bool;

    /// Returns a counter of the bytes that other voters push to it.
    fn bytes_pushed(&self) -> u64;

    /// Waits while the voter receives these blobs, or may be about to request them. Calls `on_arrival` with those that
    /// arrive. Cancel safe.
    fn watch<'a>(&'a self, digests: Vec<Digest>, on_arrival: &'a (dyn Fn(&[Digest]) + Sync)) -> ArrivalFuture<'a>;
}

/// The voters that an agent knows.
pub(crate) struct VoterSource {
    client: Client,
    /// Returns the voter of this process, while one runs.
    local: Box<dyn Fn() -> Option<Box<dyn LocalVoter>> + Send + Sync>,
    voters: Mutex<BTreeMap<String, Arc<Voter>>>,
    /// [`BLOBS_TIMEOUT`], except in tests.
    blobs_timeout: Duration,
    /// Shifts the start of the round-robin.
    offset: usize,
}

impl VoterSource {
    /// Returns the voters that `client` knows, now and later.
    pub(crate) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            local: Box::new(|| None),
            voters: Mutex::default(),
            blobs_timeout: BLOBS_TIMEOUT,
            offset: 0,
        }
    }

    /// Starts the round-robin at a random voter, so that members do not all fetch from the same one.
    pub(crate) fn spread(self) -> Self {
        Self { offset: leaseward_raft_proto::runtime::random::unique() as usize, ..self }
    }

    /// Adds a voter in this process as a source.
    pub(crate) fn with_local_voter<V: LocalVoter>(self, local: impl Fn() -> Option<V> + Send + Sync + 'static) -> Self {
        Self { local: Box::new(move || local().map(|local| Box::new(local) as _)), ..self }
    }

    /// Returns the voters in order of preference: those on this machine, the other healthy ones, slow ones,
    /// unresponsive ones, and those that returned wrong content. `rotation` rotates each group.
    fn voters(&self, rotation: usize) -> Vec<Arc<Voter>> {
        let mut voters = self.voters.lock().unwrap_or_else(PoisonError::into_inner);
        for address in self.client.addresses() {
            voters.entry(address).or_insert_with_key(|address| Arc::new(Voter::new(&self.client, address)));
        }

        let (refused, good): (Vec<_>, Vec<_>) = voters.values().cloned().partition(|voter| voter.is_refused());
        let (unresponsive, responsive): (Vec<_>, Vec<_>) = good.into_iter().partition(Voter::is_unresponsive);
        let (slow, fast): (Vec<_>, Vec<_>) = responsive.into_iter().partition(|voter| voter.is_slow());
        let (local, remote): (Vec<_>, Vec<_>) = fast.into_iter().partition(|voter| voter.is_local);
        let rotate = |mut group: Vec<Arc<Voter>>| {
            if !group.is_empty() {
                let first = rotation.wrapping_add(self.offset) % group.len();
                group.rotate_left(first);
            }
            group
        };
        [local, remote, slow, unresponsive, refused].map(rotate).concat()
    }
}

/// The requested blobs in a voter's response, or why there are none.
enum FetchOutcome {
    Blobs(Vec<(Digest, Blob)>),
    /// The voter lacks the blobs, which is legitimate.
    Missing(String),
    /// The voter returned something other than what was requested.
    Wrong(&'static str),
}

fn classify_response(digests: &[Digest], response: RpcResponse) -> FetchOutcome {
    let requested: BTreeSet<Digest> = digests.iter().copied().collect();
    match response {
        RpcResponse::Frames { frames, lacking } => {
            let blobs = frames.into_iter().filter(|(digest, _)| requested.contains(digest));
            let blobs: Vec<_> = blobs.map(|(digest, frame)| (digest, Blob::Frame(frame))).collect();
            match blobs.is_empty() {
                false => FetchOutcome::Blobs(blobs),
                true if lacking.iter().any(|digest| requested.contains(digest)) => {
                    FetchOutcome::Missing("blob not found".to_owned())
                }
                true => FetchOutcome::Wrong("returned none of the requested blobs"),
            }
        }
        RpcResponse::Failed { code, why } => FetchOutcome::Missing(format!("{code}: {why}")),
        _ => FetchOutcome::Wrong("unexpected response"),
    }
}

impl Source for VoterSource {
    fn lineage(&self) -> Option<u64> {
        self.client.cluster_pin().lineage()
    }

    fn bytes_received(&self) -> u64 {
        let pushed = (self.local)().map_or(0, |local| local.bytes_pushed());
        let voters = self.voters.lock().unwrap_or_else(PoisonError::into_inner);
        pushed + voters.values().map(|voter| voter.client.bytes_heard()).sum::<u64>()
    }

    fn fetch(&self, digest: Digest) -> BlobFuture<'_> {
        Box::pin(async move {
            let digests = [digest];
            self.fetch_many(&digests, 0).await?.given.pop().map(|(_, blob)| blob).ok_or_else(|| FetchError {
                digest,
                why: "no voter returned the blob".into(),
                is_answered: true,
            })
        })
    }

    fn fetch_many<'a>(&'a self, digests: &'a [Digest], rotation: usize) -> BlobsFuture<'a> {
        Box::pin(async move {
            let (mut failures, mut responses) = (BTreeMap::new(), 0);
            let (voters, request) = (self.voters(rotation), RpcRequest::GetFrames(digests.to_vec()));
            for (at, voter) in voters.iter().enumerate() {
                let why = match voter.request(&request, self.blobs_timeout, &voters[at + 1..]).await {
                    Ok(response) => {
                        responses += 1;
                        match classify_response(digests, response) {
                            FetchOutcome::Blobs(given) => return Ok(Supplied { who: voter.address.clone(), given }),
                            FetchOutcome::Missing(why) => why,
                            FetchOutcome::Wrong(why) => {
                                voter.refuse(why);
                                why.to_owned()
                            }
                        }
                    }
                    Err(error) => error.to_string(),
                };
                failures.insert(voter.address.clone(), why);
            }

            let digest = digests.first().copied().unwrap_or(Digest([0; 32]));
            let is_answered = responses * 2 > failures.len();
            let failures: Vec<String> = failures.iter().map(|(voter, why)| format!("{voter}: {why}")).collect();
            let why = if failures.is_empty() { "no voter is known".to_owned() } else { failures.join("; ") };
            Err(FetchError { digest, why, is_answered })
        })
    }

    fn is_here(&self, digest: Digest) -> bool {
        (self.local)().is_some_and(|local| local.store().lacking(&[digest]).is_empty())
    }

    fn wait_here<'a>(&'a self, digests: Vec<Digest>, on_arrival: &'a (dyn Fn(&[Digest]) + Sync)) -> ArrivalFuture<'a> {
        Box::pin(async move {
            if let Some(local) = (self.local)() {
                local.watch(digests, on_arrival).await;
            }
        })
    }

    fn read_here(&self, digest: Digest) -> Option<Blob> {
        let read = (self.local)()?.store().get_stored(digest);
        // The blob may have been collected since, or be corrupt. Other voters are tried then.
        let frame =
            read.inspect_err(|error| debug!(%digest, %error, "failed to read a blob from the local voter")).ok()?;
        Some(Blob::Frame(frame.into()))
    }

    fn refuse(&self, address: &str, reason: &str) {
        let voter = self.voters.lock().unwrap_or_else(PoisonError::into_inner).get(address).cloned();
        if let Some(voter) = voter {
            voter.refuse(reason);
        }
    }

    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> DeltaFuture<'a> {
        Box::pin(async move {
            if let Some(given) = (self.local)().and_then(|local| local.committed(set, base, next)) {
                return Some(Supplied { who: "this machine's voter".to_owned(), given });
            }
            if let Some(local) = (self.local)().filter(|local| local.is_receiving(&[next])) {
                local.watch(vec![next], &|_| ()).await;
            }
            let mut may_lag = base != leaseward_sync::empty_tree();
            let (voters, request) = (self.voters(0), RpcRequest::Delta { set: set.clone(), base, next });
            for (at, voter) in voters.iter().enumerate() {
                match voter.request(&request, DELTA_WITHIN, &voters[at + 1..]).await {
                    // The local voter was offline together with this member, so it may lack the version too.
                    Ok(RpcResponse::Delta(None)) if voter.is_local && may_lag => may_lag = false,
                    Ok(RpcResponse::Delta(delta)) => {
                        return delta.map(|given| Supplied { who: voter.address.clone(), given });
                    }
                    Ok(_) | Err(_) => {}
                }
            }
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use leaseward_raft_proto::net::listener::{
        Serve, {self},
    };
    use leaseward_raft_proto::net::transport::Transport;
    use leaseward_raft_proto::net::wire::{Hello, Welcome};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::Instant;

    use super::*;
    use crate::limits::{REFUSED_FOR, UNRESPONSIVE_PROBE_INTERVAL};

    /// A voter that has every blob.
    struct CompleteVoter;

    impl Serve for CompleteVoter {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            let RpcRequest::GetFrames(digests) = request else { return RpcResponse::Done };
            let frames = digests.into_iter().map(|digest| (digest, vec![1].into())).collect();
            RpcResponse::Frames { frames, lacking: Vec::new() }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// A voter that accepts requests, but responds only once the test allows it.
    struct UnresponsiveVoter(tokio::sync::watch::Receiver<bool>);

    impl Serve for UnresponsiveVoter {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 2, instance: 2 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            self.0.clone().wait_for(|resumed| *resumed).await.expect("the test holds the sender");
            Arc::new(CompleteVoter).answer(Arc::new(hello()), request).await
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    fn hello() -> Hello {
        let (protocol, purpose) =
            (leaseward_raft_proto::net::wire::PROTOCOL, leaseward_raft_proto::net::wire::Purpose::Client);
        Hello { protocol, cluster: None, node: None, instance: 1, purpose }
    }

    /// Bytes of each blob of a [`LargeBlobVoter`] voter.
    const LARGE_BYTES: usize = 64 << 10;

    /// A voter that has every blob, and counts those that it has served.
    #[derive(Default)]
    struct LargeBlobVoter(AtomicUsize);

    impl Serve for LargeBlobVoter {
        fn welcome(&self, hello: &Hello) -> Welcome {
            CompleteVoter.welcome(hello)
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            let RpcRequest::GetFrames(digests) = request else { return RpcResponse::Done };
            self.0.fetch_add(1, Ordering::Relaxed);
            RpcResponse::Frames { frames: vec![(digests[0], vec![1; LARGE_BYTES].into())], lacking: Vec::new() }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// Returns a source whose voters are behind links with these delays per blob. Each request has a 1 s timeout.
    async fn behind_links(voter: &Arc<LargeBlobVoter>, links: &[Duration]) -> VoterSource {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, mut addresses) = (listener.local_addr().unwrap(), Vec::new());
        tokio::spawn(listener::run(listener, Arc::clone(voter)));
        for &delay in links {
            let link = TcpListener::bind("127.0.0.1:0").await.unwrap();
            addresses.push(link.local_addr().unwrap().to_string());
            tokio::spawn(async move {
                while let Ok((client, _)) = link.accept().await {
                    let (mut from_client, mut writer) = client.into_split();
                    let (mut from_voter, mut to_voter) = TcpStream::connect(address).await.unwrap().into_split();
                    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_voter).await });
                    tokio::spawn(async move {
                        let mut buffer = [0; LARGE_BYTES / 64];
                        while let Ok(count @ 1..) = from_voter.read(&mut buffer).await
                            && writer.write_all(&buffer[..count]).await.is_ok()
                        {
                            // Even a zero sleep would take a timer tick.
                            if !delay.is_zero() {
                                tokio::time::sleep(delay / 64).await;
                            }
                        }
                    });
                }
            });
        }
        let source = VoterSource::new(&Client::new(addresses, Transport::PlainLoopback));
        VoterSource { blobs_timeout: Duration::from_secs(1), ..source }
    }

    /// A voter that returns unrequested blobs.
    struct FaultyVoter;

    impl Serve for FaultyVoter {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 3, instance: 3 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, _: RpcRequest) -> RpcResponse {
            RpcResponse::Frames { frames: vec![(Digest([8; 32]), vec![1].into())], lacking: Vec::new() }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// A voter that stalls for a second counts as unresponsive.
    mod timed {
        use super::*;

        #[tokio::test]
        async fn dead_voter_costs_one_request_and_not_its_timeout() {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let alive = listener.local_addr().unwrap().to_string();
            let serving = tokio::spawn(listener::run(listener, Arc::new(CompleteVoter)));
            let dead = leaseward_test_support::ports::free_address().to_string();
            let source = VoterSource::new(&Client::new(vec![dead, alive], Transport::PlainLoopback));
            let began = Instant::now();
            // Each of the voters is tried first once.
            for rotation in [0, 1] {
                assert_eq!(source.fetch_many(&[Digest([7; 32])], rotation).await.unwrap().given.len(), 1);
            }
            let after = began.elapsed();
            serving.abort();
            assert!(after < BLOBS_TIMEOUT / 4, "it took {after:?}");
        }

        #[tokio::test]
        async fn unresponsive_voter_costs_a_second_once_and_is_used_again_when_it_responds() {
            let (resume, resumed) = tokio::sync::watch::channel(false);
            let stalled = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let healthy = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addresses = [&stalled, &healthy].map(|listener| listener.local_addr().unwrap().to_string());
            let serving = [
                tokio::spawn(listener::run(stalled, Arc::new(UnresponsiveVoter(resumed)))),
                tokio::spawn(listener::run(healthy, Arc::new(CompleteVoter))),
            ];
            let source = VoterSource::new(&Client::new(addresses.to_vec(), Transport::PlainLoopback));
            let unresponsive = |source: &VoterSource| source.voters(0).last().map(|voter| voter.next_probe().is_some());
            let mut took = Vec::new();
            // Each voter is tried first several times.
            for rotation in 0..6 {
                let began = Instant::now();
                assert_eq!(source.fetch_many(&[Digest([7; 32])], rotation).await.unwrap().given.len(), 1);
                took.push(began.elapsed());
            }
            let slow = took.iter().filter(|took| **took > Duration::from_millis(500)).count();
            assert!(slow == 1 && took.iter().all(|took| *took < BLOBS_TIMEOUT / 4), "{took:?}");
            assert_eq!(unresponsive(&source), Some(true));
            resume.send_replace(true);
            let responsive = async {
                // Only a member's fetches trigger the probes of an unresponsive voter.
                while unresponsive(&source) == Some(true) {
                    source.fetch_many(&[Digest([7; 32])], 0).await.unwrap();
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(UNRESPONSIVE_PROBE_INTERVAL * 5, responsive).await.expect("the voter is probed again");
            serving.iter().for_each(tokio::task::JoinHandle::abort);
        }

        #[tokio::test]
        async fn slow_local_link_discards_no_response() {
            let voter = Arc::default();
            let source = behind_links(&voter, &[Duration::from_secs(2); 3]).await;
            let fetch = |rotation| source.fetch_many(&[Digest([7; 32])], rotation);
            let (one, two, three) = tokio::join!(fetch(0), fetch(1), fetch(2));
            assert_eq!([one, two, three, fetch(0).await].map(Result::err), [None, None, None, None]);
            assert_eq!(voter.0.load(Ordering::Relaxed), 4);
        }

        #[tokio::test]
        async fn slow_voter_is_abandoned_for_a_fast_one_and_then_tried_later() {
            let voter = Arc::default();
            let source = behind_links(&voter, &[Duration::from_secs(8), Duration::ZERO]).await;
            let fast = source.client.addresses()[1].clone();
            let slow_first = usize::from(source.voters(0)[0].address == fast);
            for rotation in slow_first..slow_first + 3 {
                assert_eq!(source.fetch_many(&[Digest([7; 32])], rotation).await.unwrap().who, fast);
            }
            assert_eq!(voter.0.load(Ordering::Relaxed), 4, "one request was abandoned");
        }

        #[tokio::test]
        async fn voter_that_returns_unrequested_blobs_is_skipped_and_tried_last_for_a_while() {
            let faulty = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let healthy = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let [faulty_address, healthy_address] =
                [&faulty, &healthy].map(|listener| listener.local_addr().unwrap().to_string());
            let serving = [
                tokio::spawn(listener::run(faulty, Arc::new(FaultyVoter))),
                tokio::spawn(listener::run(healthy, Arc::new(CompleteVoter))),
            ];
            let requested = [Digest([7; 32])];
            let source = |all: &[&String]| {
                let addresses = all.iter().map(|address| (*address).clone()).collect();
                VoterSource::new(&Client::new(addresses, Transport::PlainLoopback))
            };
            let both = source(&[&faulty_address, &healthy_address]);
            for rotation in [0, 1] {
                let fetched = both.fetch_many(&requested, rotation).await.unwrap();
                assert_eq!((fetched.who, fetched.given[0].0), (healthy_address.clone(), requested[0]));
            }
            let order = |source: &VoterSource, rotation| -> Vec<String> {
                source.voters(rotation).iter().map(|voter| voter.address.clone()).collect()
            };
            for rotation in 0..3 {
                assert_eq!(order(&both, rotation), [healthy_address.clone(), faulty_address.clone()]);
            }
            let alone = source(&[&faulty_address]);
            let error = alone.fetch_many(&requested, 0).await.unwrap_err();
            assert!(
                error.why.contains(&faulty_address) && error.why.contains("none of the requested blobs"),
                "{error}"
            );
            serving.iter().for_each(tokio::task::JoinHandle::abort);
            // The caller detects wrong bytes when it verifies them. No voter stays at the end of the list for ever.
            both.refuse(&healthy_address, "its content has another name");
            assert!(both.voters(0).iter().all(|voter| voter.is_refused()));
            tokio::time::pause();
            tokio::time::advance(REFUSED_FOR).await;
            assert!(both.voters(0).iter().all(|voter| !voter.is_refused()));
        }
    }
}
