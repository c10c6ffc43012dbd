//! Fetches a member's config content from the voters: local ones first, and round-robin among equals.
//!
//! Invariants:
//! - Large transfers use their own connections. The caller verifies the bytes.
//! - After a failure, the next voter is tried. A voter that lacks a blob costs one request, and a dead one costs no
//!   time. An unresponsive one costs about a second, then nothing until it responds again.
//! - A voter that returned wrong content is tried last for a minute.
//! - A slow voter is abandoned for one that may be faster. If all are slow, the local link is the cause, and a transfer
//!   continues while bytes arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::internal::spawn;
use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::internal::last_known;
use leaseward_raft_proto::net::is_here;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::SetName;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_sync::BlobStore;
use leaseward_sync::member::{Blob, FetchError, Fetching, FetchingDelta, FetchingMany, GivenBy, Source, Waiting};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::client::Client;
use crate::limits::{
    ATTEMPT, DELTA_WITHIN, FLOWING_BYTES_MIN, FLOWING_WITHIN, REFUSED_FOR, SILENT_LOOK_EACH, SLOW_FOR,
};

/// The timeout of a blob request, after which another voter is tried.
const BLOBS_WITHIN: Duration = Duration::from_secs(20);

/// If a voter's process is dead, its machine refuses a connection within this time.
const DEAD_WITHIN: Duration = Duration::from_millis(250);

/// The content of a voter in this process, which needs no transfer.
pub(crate) trait LocalVoter: Send + Sync + 'static {
    fn store(&self) -> &BlobStore;

    /// Returns the delta between two manifests of a set, if the voter has applied an entry with it.
    fn committed(&self, set: &SetName, base: Digest, next: Digest) -> Option<SharedBytes>;

    /// Returns whether one of these blobs is in transit to the voter.
    fn brings(&self, digests: &[Digest]) -> bool;

    /// Waits while the voter receives these blobs, or may be about to request them. Calls `came` with those that
    /// arrive. Cancel safe.
    fn watch<'a>(&'a self, digests: Vec<Digest>, came: &'a (dyn Fn(&[Digest]) + Sync)) -> Waiting<'a>;
}

/// The voters that an agent knows.
pub(crate) struct FromVoters {
    client: Client,
    /// Returns the voter of this process, while one runs.
    here: Box<dyn Fn() -> Option<Box<dyn LocalVoter>> + Send + Sync>,
    voters: Mutex<BTreeMap<String, Arc<Voter>>>,
    /// [`BLOBS_WITHIN`], except in tests.
    blobs_within: Duration,
    /// Shifts the start of the round-robin.
    offset: usize,
}

/// One voter, with what is known of its health.
struct Voter {
    address: String,
    client: Client,
    /// Whether the voter is on this machine.
    is_here: bool,
    /// Set while the voter is unresponsive: when to probe it next.
    silent: Mutex<Option<Instant>>,
    /// The voter returned wrong content, and is tried last until this time.
    refused: Mutex<Option<Instant>>,
    /// The voter counts as slow until this time.
    slow: Mutex<Option<Instant>>,
    /// Whether the connection broke during the last request.
    is_gone: AtomicBool,
}

impl Voter {
    /// Sends a request, and records whether the voter is unresponsive or slow. Gives up after `within`, unless bytes
    /// are arriving and none of the voters in `next` may be faster.
    async fn ask(&self, ask: &RpcRequest, within: Duration, next: &[Arc<Self>]) -> Result<RpcResponse, CallError> {
        // Progress is checked twice, so that all voters behind a slow link are marked slow before the first is
        // abandoned.
        let (began, each, mut is_first) = (Instant::now(), within / 2, true);
        let goes_on = |bytes: u64| {
            let flows = bytes as f64 >= FLOWING_BYTES_MIN as f64 * each.as_secs_f64();
            if flows {
                *self.slowness() = Some(Instant::now() + SLOW_FOR);
            }
            std::mem::take(&mut is_first) || flows && !next.iter().any(|other| other.may_be_quick())
        };
        let answer =
            self.client.request_while_responsive(ask, FLOWING_WITHIN, each, goes_on).await.map(|(answer, _)| answer);
        self.is_gone.store(matches!(answer, Err(CallError::Broken(_))), Ordering::Relaxed);
        match &answer {
            Ok(_) => *self.silence() = None,
            Err(CallError::Silent) => self.fell_silent(),
            // A connection that takes this long to fail means that packets are being lost.
            Err(CallError::Broken(_)) if began.elapsed() > DEAD_WITHIN => self.fell_silent(),
            // A dead voter fails at once, and a slow one does respond, so neither counts as unresponsive.
            Err(_) => {}
        }
        answer
    }

    fn fell_silent(&self) {
        if self.silence().replace(Instant::now() + SILENT_LOOK_EACH).is_none() {
            info!(voter = self.address, "voter is not responding; preferring other voters");
        }
    }

    /// Returns whether the voter failed to respond to its last request. Such a voter is probed in the background.
    fn is_silent(self: &Arc<Self>) -> bool {
        let mut silent = self.silence();
        let Some(look_at) = silent.as_mut() else { return false };
        if *look_at <= Instant::now() {
            *look_at = Instant::now() + SILENT_LOOK_EACH;
            let voter = Arc::clone(self);
            spawn(async move {
                match voter.ask(&RpcRequest::Ping, ATTEMPT, &[]).await {
                    Ok(_) => info!(voter = voter.address, "voter is responding again"),
                    Err(error) => debug!(voter = voter.address, %error, "voter is still not responding"),
                }
            });
        }
        true
    }

    fn refuse(&self, why: &str) {
        if self.refusal().replace(Instant::now() + REFUSED_FOR).is_none() {
            warn!(voter = self.address, why, "voter returned wrong content; preferring other voters");
        }
    }

    /// Returns whether the voter has recently returned wrong content.
    fn is_refused(&self) -> bool {
        self.refusal().take_if(|until| *until <= Instant::now());
        self.refusal().is_some()
    }

    fn may_be_quick(&self) -> bool {
        !(self.is_slow() || self.is_refused() || self.silence().is_some() || self.is_gone.load(Ordering::Relaxed))
    }

    fn is_slow(&self) -> bool {
        self.slowness().is_some_and(|until| until > Instant::now())
    }

    fn slowness(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.slow.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refusal(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn silence(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FromVoters {
    /// Returns the voters that `client` knows, now and later.
    pub(crate) fn of(client: &Client) -> Self {
        Self {
            client: client.clone(),
            here: Box::new(|| None),
            voters: Mutex::default(),
            blobs_within: BLOBS_WITHIN,
            offset: 0,
        }
    }

    /// Starts the round-robin at a random voter, so that members do not all fetch from the same one.
    pub(crate) fn spread(self) -> Self {
        Self { offset: leaseward_raft_proto::runtime::random::unique() as usize, ..self }
    }

    /// Adds a voter in this process as a source.
    pub(crate) fn beside<V: LocalVoter>(self, here: impl Fn() -> Option<V> + Send + Sync + 'static) -> Self {
        Self { here: Box::new(move || here().map(|here| Box::new(here) as _)), ..self }
    }

    /// Returns the voters in order of preference: those on this machine, the other healthy ones, slow ones,
    /// unresponsive ones, and those that returned wrong content. `turn` rotates each group.
    fn voters(&self, turn: usize) -> Vec<Arc<Voter>> {
        let mut voters = self.voters.lock().unwrap_or_else(PoisonError::into_inner);
        for address in self.client.addresses() {
            voters.entry(address).or_insert_with_key(|address| {
                let (address, client) = (address.clone(), self.client.of_one(address));
                Arc::new(Voter {
                    is_here: last_known(&address).is_some_and(|known| is_here(&known.to_string())),
                    address,
                    client,
                    silent: Mutex::default(),
                    refused: Mutex::default(),
                    slow: Mutex::default(),
                    is_gone: AtomicBool::default(),
                })
            });
        }
        let (refused, good): (Vec<_>, Vec<_>) = voters.values().cloned().partition(|voter| voter.is_refused());
        let (silent, heard): (Vec<_>, Vec<_>) = good.into_iter().partition(Voter::is_silent);
        let (slow, quick): (Vec<_>, Vec<_>) = heard.into_iter().partition(|voter| voter.is_slow());
        let (here, there): (Vec<_>, Vec<_>) = quick.into_iter().partition(|voter| voter.is_here);
        let in_turn = |mut some: Vec<Arc<Voter>>| {
            if !some.is_empty() {
                let first = turn.wrapping_add(self.offset) % some.len();
                some.rotate_left(first);
            }
            some
        };
        [here, there, slow, silent, refused].map(in_turn).concat()
    }
}

/// The requested blobs in a voter's response, or why there are none.
enum FetchOutcome {
    Blobs(Vec<(Digest, Blob)>),
    /// The voter lacks the blobs, which is legitimate.
    Lacks(String),
    /// The voter returned something other than what was requested.
    Wrong(&'static str),
}

fn wanted(digests: &[Digest], answer: RpcResponse) -> FetchOutcome {
    let wanted: BTreeSet<Digest> = digests.iter().copied().collect();
    match answer {
        RpcResponse::Frames { frames, lacking } => {
            let given = frames.into_iter().filter(|(digest, _)| wanted.contains(digest));
            let given: Vec<_> = given.map(|(digest, frame)| (digest, Blob::Frame(frame))).collect();
            match given.is_empty() {
                false => FetchOutcome::Blobs(given),
                true if lacking.iter().any(|digest| wanted.contains(digest)) => {
                    FetchOutcome::Lacks("blob not found".to_owned())
                }
                true => FetchOutcome::Wrong("returned none of the requested blobs"),
            }
        }
        RpcResponse::Failed { code, why } => FetchOutcome::Lacks(format!("{code}: {why}")),
        _ => FetchOutcome::Wrong("unexpected response"),
    }
}

impl Source for FromVoters {
    fn fetch(&self, digest: Digest) -> Fetching<'_> {
        Box::pin(async move {
            let digests = [digest];
            self.fetch_many(&digests, 0).await?.given.pop().map(|(_, blob)| blob).ok_or_else(|| FetchError {
                digest,
                why: "no voter returned the blob".into(),
                is_answered: true,
            })
        })
    }

    fn fetch_many<'a>(&'a self, digests: &'a [Digest], turn: usize) -> FetchingMany<'a> {
        Box::pin(async move {
            let (mut failures, mut answers) = (BTreeMap::new(), 0);
            let (voters, ask) = (self.voters(turn), RpcRequest::GetFrames(digests.to_vec()));
            for (at, voter) in voters.iter().enumerate() {
                let why = match voter.ask(&ask, self.blobs_within, &voters[at + 1..]).await {
                    Ok(answer) => {
                        answers += 1;
                        match wanted(digests, answer) {
                            FetchOutcome::Blobs(given) => return Ok(GivenBy { who: voter.address.clone(), given }),
                            FetchOutcome::Lacks(why) => why,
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
            let is_answered = answers * 2 > failures.len();
            let failures: Vec<String> = failures.iter().map(|(voter, why)| format!("{voter}: {why}")).collect();
            let why = if failures.is_empty() { "no voter is known".to_owned() } else { failures.join("; ") };
            Err(FetchError { digest, why, is_answered })
        })
    }

    fn is_here(&self, digest: Digest) -> bool {
        (self.here)().is_some_and(|here| here.store().lacking(&[digest]).is_empty())
    }

    fn wait_here<'a>(&'a self, digests: Vec<Digest>, came: &'a (dyn Fn(&[Digest]) + Sync)) -> Waiting<'a> {
        Box::pin(async move {
            if let Some(here) = (self.here)() {
                here.watch(digests, came).await;
            }
        })
    }

    fn read_here(&self, digest: Digest) -> Option<Blob> {
        let read = (self.here)()?.store().get_stored(digest);
        // The blob may have been collected since, or be corrupt. Other voters are tried then.
        let frame =
            read.inspect_err(|error| debug!(%digest, %error, "failed to read a blob from the local voter")).ok()?;
        Some(Blob::Frame(frame.into()))
    }

    fn refuse(&self, who: &str, why: &str) {
        let voter = self.voters.lock().unwrap_or_else(PoisonError::into_inner).get(who).cloned();
        if let Some(voter) = voter {
            voter.refuse(why);
        }
    }

    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> FetchingDelta<'a> {
        Box::pin(async move {
            if let Some(given) = (self.here)().and_then(|here| here.committed(set, base, next)) {
                return Some(GivenBy { who: "this machine's voter".to_owned(), given });
            }
            if let Some(here) = (self.here)().filter(|here| here.brings(&[next])) {
                here.watch(vec![next], &|_| ()).await;
            }
            let mut may_lag = base != leaseward_sync::empty_tree();
            let (voters, ask) = (self.voters(0), RpcRequest::Delta { set: set.clone(), base, next });
            for (at, voter) in voters.iter().enumerate() {
                match voter.ask(&ask, DELTA_WITHIN, &voters[at + 1..]).await {
                    // The local voter was offline together with this member, so it may lack the version too.
                    Ok(RpcResponse::Delta(None)) if voter.is_here && may_lag => may_lag = false,
                    Ok(RpcResponse::Delta(delta)) => {
                        return delta.map(|given| GivenBy { who: voter.address.clone(), given });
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
    use std::sync::atomic::AtomicUsize;

    use leaseward_raft_proto::net::listener::{self, Serve};
    use leaseward_raft_proto::net::transport::Transport;
    use leaseward_raft_proto::net::wire::{Hello, Welcome};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::Instant;

    use super::*;

    /// A voter that has every blob.
    struct Rich;

    impl Serve for Rich {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
            let RpcRequest::GetFrames(digests) = ask else { return RpcResponse::Done };
            let frames = digests.into_iter().map(|digest| (digest, vec![1].into())).collect();
            RpcResponse::Frames { frames, lacking: Vec::new() }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    #[tokio::test]
    async fn dead_voter_costs_one_request_and_not_its_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let living = listener.local_addr().unwrap().to_string();
        let serving = tokio::spawn(listener::run(listener, Arc::new(Rich)));
        let gone = leaseward_test_support::ports::free_address().to_string();
        let source = FromVoters::of(&Client::new(vec![gone, living], Transport::PlainLoopback));
        let began = Instant::now();
        // Each of the voters is tried first once.
        for turn in [0, 1] {
            assert_eq!(source.fetch_many(&[Digest([7; 32])], turn).await.unwrap().given.len(), 1);
        }
        let after = began.elapsed();
        serving.abort();
        assert!(after < BLOBS_WITHIN / 4, "it took {after:?}");
    }

    /// A voter that accepts requests, but responds only once the test allows it.
    struct Mute(tokio::sync::watch::Receiver<bool>);

    impl Serve for Mute {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 2, instance: 2 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
            self.0.clone().wait_for(|speaks| *speaks).await.expect("the test lives");
            Arc::new(Rich).answer(Arc::new(hello()), ask).await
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

    #[tokio::test]
    async fn unresponsive_voter_costs_a_second_once_and_is_used_again_when_it_responds() {
        let (speak, speaks) = tokio::sync::watch::channel(false);
        let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let rich = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&mute, &rich].map(|listener| listener.local_addr().unwrap().to_string());
        let serving = [
            tokio::spawn(listener::run(mute, Arc::new(Mute(speaks)))),
            tokio::spawn(listener::run(rich, Arc::new(Rich))),
        ];
        let source = FromVoters::of(&Client::new(addresses.to_vec(), Transport::PlainLoopback));
        let silent = |source: &FromVoters| source.voters(0).last().map(|voter| voter.silence().is_some());
        let mut took = Vec::new();
        // Each voter is tried first several times.
        for turn in 0..6 {
            let began = Instant::now();
            assert_eq!(source.fetch_many(&[Digest([7; 32])], turn).await.unwrap().given.len(), 1);
            took.push(began.elapsed());
        }
        let slow = took.iter().filter(|took| **took > Duration::from_millis(500)).count();
        assert!(slow == 1 && took.iter().all(|took| *took < BLOBS_WITHIN / 4), "{took:?}");
        assert_eq!(silent(&source), Some(true));
        speak.send_replace(true);
        let heard = async {
            // Only a member's fetches trigger the probes of an unresponsive voter.
            while silent(&source) == Some(true) {
                source.fetch_many(&[Digest([7; 32])], 0).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(SILENT_LOOK_EACH * 5, heard).await.expect("it is listened for");
        serving.iter().for_each(tokio::task::JoinHandle::abort);
    }

    /// Bytes of each blob of a [`Large`] voter.
    const LARGE_BYTES: usize = 64 << 10;

    /// A voter that has every blob, and counts those that it has served.
    #[derive(Default)]
    struct Large(AtomicUsize);

    impl Serve for Large {
        fn welcome(&self, hello: &Hello) -> Welcome {
            Rich.welcome(hello)
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
            let RpcRequest::GetFrames(digests) = ask else { return RpcResponse::Done };
            self.0.fetch_add(1, Ordering::Relaxed);
            RpcResponse::Frames { frames: vec![(digests[0], vec![1; LARGE_BYTES].into())], lacking: Vec::new() }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// Returns a source whose voters are behind links with these delays per blob. Each request has a 1 s timeout.
    async fn behind_links(voter: &Arc<Large>, links: &[Duration]) -> FromVoters {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, mut addresses) = (listener.local_addr().unwrap(), Vec::new());
        tokio::spawn(listener::run(listener, Arc::clone(voter)));
        for &takes in links {
            let link = TcpListener::bind("127.0.0.1:0").await.unwrap();
            addresses.push(link.local_addr().unwrap().to_string());
            tokio::spawn(async move {
                while let Ok((near, _)) = link.accept().await {
                    let (mut asked, mut writer) = near.into_split();
                    let (mut says, mut hears) = TcpStream::connect(address).await.unwrap().into_split();
                    tokio::spawn(async move { tokio::io::copy(&mut asked, &mut hears).await });
                    tokio::spawn(async move {
                        let mut some = [0; LARGE_BYTES / 64];
                        while let Ok(count @ 1..) = says.read(&mut some).await
                            && writer.write_all(&some[..count]).await.is_ok()
                        {
                            // Even a zero sleep would take a timer tick.
                            if !takes.is_zero() {
                                tokio::time::sleep(takes / 64).await;
                            }
                        }
                    });
                }
            });
        }
        let source = FromVoters::of(&Client::new(addresses, Transport::PlainLoopback));
        FromVoters { blobs_within: Duration::from_secs(1), ..source }
    }

    #[tokio::test]
    async fn on_a_link_that_is_slow_to_every_voter_no_answer_is_thrown_away() {
        let voter = Arc::default();
        let source = behind_links(&voter, &[Duration::from_secs(2); 3]).await;
        let fetch = |turn| source.fetch_many(&[Digest([7; 32])], turn);
        let (one, two, three) = tokio::join!(fetch(0), fetch(1), fetch(2));
        assert_eq!([one, two, three, fetch(0).await].map(Result::err), [None, None, None, None]);
        assert_eq!(voter.0.load(Ordering::Relaxed), 4);
    }

    #[tokio::test]
    async fn slow_voter_is_abandoned_for_a_fast_one_and_then_tried_later() {
        let voter = Arc::default();
        let source = behind_links(&voter, &[Duration::from_secs(8), Duration::ZERO]).await;
        let quick = source.client.addresses()[1].clone();
        let slow_first = usize::from(source.voters(0)[0].address == quick);
        for turn in slow_first..slow_first + 3 {
            assert_eq!(source.fetch_many(&[Digest([7; 32])], turn).await.unwrap().who, quick);
        }
        assert_eq!(voter.0.load(Ordering::Relaxed), 4, "one in vain");
    }

    /// A voter that returns unrequested blobs.
    struct Liar;

    impl Serve for Liar {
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

    #[tokio::test]
    async fn voter_that_returns_unrequested_blobs_is_skipped_and_tried_last_for_a_while() {
        let liar = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let rich = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [lying, honest] = [&liar, &rich].map(|listener| listener.local_addr().unwrap().to_string());
        let serving =
            [tokio::spawn(listener::run(liar, Arc::new(Liar))), tokio::spawn(listener::run(rich, Arc::new(Rich)))];
        let wanted = [Digest([7; 32])];
        let source = |all: &[&String]| {
            let addresses = all.iter().map(|address| (*address).clone()).collect();
            FromVoters::of(&Client::new(addresses, Transport::PlainLoopback))
        };
        let both = source(&[&lying, &honest]);
        for turn in [0, 1] {
            let came = both.fetch_many(&wanted, turn).await.unwrap();
            assert_eq!((came.who, came.given[0].0), (honest.clone(), wanted[0]));
        }
        let order = |source: &FromVoters, turn| -> Vec<String> {
            source.voters(turn).iter().map(|voter| voter.address.clone()).collect()
        };
        for turn in 0..3 {
            assert_eq!(order(&both, turn), [honest.clone(), lying.clone()]);
        }
        let alone = source(&[&lying]);
        let error = alone.fetch_many(&wanted, 0).await.unwrap_err();
        assert!(error.why.contains(&lying) && error.why.contains("none of the requested blobs"), "{error}");
        serving.iter().for_each(tokio::task::JoinHandle::abort);
        // The caller detects wrong bytes when it verifies them. No voter stays at the end of the list for ever.
        both.refuse(&honest, "its content has another name");
        assert!(both.voters(0).iter().all(|voter| voter.is_refused()));
        tokio::time::pause();
        tokio::time::advance(REFUSED_FOR).await;
        assert!(both.voters(0).iter().all(|voter| !voter.is_refused()));
    }
}
