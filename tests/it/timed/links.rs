//! Links between nodes that break or stall, individually or for a whole node.

mod nodes;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

use leaseward_raft::limits::{BATCHES_IN_FLIGHT_MAX, PEER_PING_INTERVAL, SILENT_MAX, SNAPSHOT_CHUNK_BYTES};
use leaseward_raft::net::frame;
use leaseward_raft::net::wire::{MemberChange, Purpose, Renewal, Renewed, RpcRequest, RpcResponse};
use leaseward_raft::{Replica, Settings, Start, StartOptions, Timing};
use leaseward_state::command::Acquire;
use leaseward_state::propose::{NotCommitted, Propose};
use leaseward_state::server::ServerSpec;
use leaseward_state::{Command, LeaseName, Reply, Revision, ServerName, SessionId};
use leaseward_tests::relay::Link;
use leaseward_tests::{WAIT_MAX, eventually};
use tokio::time::{Instant, timeout};

use self::nodes::{Nodes, local};

async fn open_session(node: &Replica, ttl_ms: u64) -> SessionId {
    let open = Command::OpenSession { name: "links".into(), ttl_ms };
    match node.propose(open.into()).await.expect("committed").reply {
        Reply::Session(id) => id,
        other => panic!("{other:?}"),
    }
}

/// For tests in which no node should campaign, not even during a brief stall of the machine.
fn no_election_timing() -> Timing {
    Timing { election_min: Duration::from_millis(900), election_max: Duration::from_secs(1), ..Timing::fast() }
}

fn lease(name: &str) -> LeaseName {
    LeaseName::new(name).expect("a name")
}

fn acquire(session: SessionId, name: &str, wait: bool) -> Command {
    Command::Acquire(Acquire {
        lease: lease(name),
        session,
        holder: "h".into(),
        wait,
        priority: 0,
        lock_delay_ms: 0,
        meta: BTreeMap::new(),
    })
}

fn large_server(number: usize) -> Command {
    let spec = ServerSpec {
        environment: BTreeMap::from([("LONG".to_owned(), "x".repeat(60_000))]),
        ..ServerSpec::new(["true"])
    };
    let server = ServerName::new(format!("s{number}")).expect("a name");
    Command::PutServer { server, spec: Box::new(spec), if_version: None }
}

/// Returns the size of the newest snapshot of a node, in bytes.
fn snapshot_bytes(nodes: &Nodes, i: usize) -> u64 {
    let entries = fs::read_dir(nodes.settings(i).data.join("snapshots")).expect("readable").flatten();
    let complete = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(".lws"));
    let newest = complete.max_by_key(fs::DirEntry::file_name).expect("there is one");
    newest.metadata().expect("readable").len()
}

/// Returns the files of a node's log, oldest first.
fn log_files(nodes: &Nodes, i: usize) -> BTreeSet<OsString> {
    let entries = fs::read_dir(nodes.settings(i).data.join("wal")).expect("readable").flatten();
    let names = entries.map(|entry| entry.file_name());
    names.filter(|name| name.to_string_lossy().ends_with(".log")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_transfer_resumes() {
    let mut nodes = Nodes::start().await;
    let leader = nodes.leader(None).await;
    let behind = (leader + 1) % 3;
    nodes.stop_node(behind).await;
    // The last snapshot is made before it is sent, and nothing is added then, so that there is one transfer only.
    let (mut servers, mut last) = (0, u64::MAX);
    eventually("a snapshot covers nearly all", async || {
        let status = nodes.node(leader).status();
        if servers >= 130 && status.snapshot_index + 8 > status.last_index {
            last = status.last_index;
            return true;
        }
        let reply = nodes.node(leader).propose(large_server(servers).into()).await.expect("committed").reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        servers += 1;
        false
    })
    .await;
    let size = snapshot_bytes(&nodes, leader);
    assert!(size > 6 * SNAPSHOT_CHUNK_BYTES as u64, "{size} bytes are too few to interrupt");

    let relay = |nodes: &Nodes| nodes.relays[behind].bulk_request_bytes();
    let before = relay(&nodes);
    nodes.relays[behind].break_bulk_after(Some(before + size / 3));
    nodes.start_node(behind).await;
    eventually("it is cut in its first third", async || relay(&nodes) >= before + size / 3).await;
    nodes.relays[behind].break_bulk_after(Some(before + 2 * size / 3));
    eventually("it is cut in its second third", async || relay(&nodes) >= before + 2 * size / 3).await;
    // Now the receiver is started again, too.
    nodes.stop_node(behind).await;
    nodes.relays[behind].break_bulk_after(None);
    nodes.start_node(behind).await;
    eventually("it has everything", async || nodes.node(behind).status().applied_index >= last).await;

    let sent = relay(&nodes) - before;
    println!("a snapshot of {size} bytes, cut twice: {sent} bytes were sent");
    // Each cut may lose one chunk in flight, and another in the connection's buffers.
    let max_bytes = size + 2 * SNAPSHOT_CHUNK_BYTES as u64 + (64 << 10);
    assert!(sent >= size && sent <= max_bytes, "{sent} bytes were sent for {size}");
    let state = nodes.node(behind).read().await.expect("readable").state;
    assert_eq!(state.servers().count(), servers);
    state.check_invariants().expect("whole");

    // The received snapshot is now the node's own: the earlier log is gone, and the materialised state may be lost too.
    nodes.stop_node(behind).await;
    fs::remove_dir_all(nodes.settings(behind).data.join("state")).expect("it can always be rebuilt");
    nodes.start_node(behind).await;
    eventually("it has everything from its own disk", async || nodes.node(behind).status().applied_index >= last).await;
    // Only pings were sent.
    let resent = relay(&nodes) - before - sent;
    assert!(resent < SNAPSHOT_CHUNK_BYTES as u64 / 4, "{resent} bytes were sent again");
}

/// Returns the size of a ping.
fn ping_bytes() -> u64 {
    frame::bytes(frame::message(Purpose::Control), &(0_u64, RpcRequest::Ping)).expect("it fits").len() as u64
}

/// One follower and the leader cannot reach each other, in one direction or both. The third node reaches both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_cut_link_does_not_depose_the_leader() {
    let timing = no_election_timing();
    let nodes = Nodes::timed(timing).await;
    let leader = nodes.leader(None).await;
    let (isolated, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let session = open_session(nodes.node(leader), 3_600_000).await;
    let term = nodes.node(leader).status().term;
    let cases = [
        ("broken both ways", Link::Broken, Link::Broken, true),
        ("silent both ways", Link::Silent, Link::Silent, true),
        ("silent from the leader", Link::Silent, Link::Open, true),
        ("no responses to the leader", Link::HoldResponses, Link::Open, false),
        ("silent to the leader", Link::Open, Link::Silent, false),
        ("the leader refuses connections", Link::Open, Link::Broken, false),
    ];
    for (description, from_leader, to_leader, sends_requests) in cases {
        let before = nodes.relays[third].request_bytes(nodes.source(isolated), Purpose::Control);
        nodes.link(leader, isolated, from_leader);
        nodes.link(isolated, leader, to_leader);
        // Work continues for two election timeouts. Reads come first: the isolated follower's log is then up to date,
        // so only its peers' contact with the leader keeps it from being elected.
        let (began, mut reads) = (Instant::now(), 0);
        while began.elapsed() < 2 * timing.election_max {
            let read = timeout(timing.election_min, nodes.node(leader).read()).await.expect("without a pause");
            read.expect("it leads");
            reads += 1;
            let at = [leader, third, isolated].map(|i| nodes.node(i).status().term);
            assert_eq!(at, [term; 3], "{description}: a node campaigned");
        }
        let write = nodes.node(leader).propose(acquire(session, &description.replace(' ', "-"), false).into());
        let committed = timeout(timing.election_min, write).await.expect("without a pause");
        assert_matches!(committed.expect("committed").reply, Reply::Granted { .. });
        let request_bytes = nodes.relays[third].request_bytes(nodes.source(isolated), Purpose::Control) - before;
        // It also sends pings.
        let pings = 1 + began.elapsed().as_millis() / PEER_PING_INTERVAL.as_millis();
        let request_bytes = request_bytes.saturating_sub(ping_bytes() * pings as u64);
        println!("{description}: {reads} reads, {request_bytes} bytes of requests to the third node");
        assert!(
            !sends_requests || request_bytes > 0,
            "{description}: the isolated node sent no request, so the test proves nothing"
        );

        nodes.both(leader, isolated, Link::Open);
        let last = nodes.node(leader).status().last_index;
        eventually("it follows", async || {
            let status = nodes.node(isolated).status();
            status.applied_index >= last && status.leader == Some(nodes.node(leader).node())
        })
        .await;
        assert_eq!(nodes.node(isolated).status().term, term, "{description}: healing deposed the leader");
        assert_eq!(nodes.node(leader).leading().map(|term| term.0), Some(term));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_grants_nothing_while_the_majority_continues() {
    const TTL: Duration = Duration::from_secs(3);
    for link in [Link::Silent, Link::Broken] {
        let nodes = Nodes::start().await;
        let old = nodes.leader(None).await;
        let session = open_session(nodes.node(old), TTL.as_millis() as u64).await;
        let reply = nodes.node(old).propose(acquire(session, "x", false).into()).await.expect("committed").reply;
        let Reply::Granted { grant: first, .. } = reply else { panic!("{reply:?}") };
        let renewals = vec![Renewal { session, known: Revision(0) }];
        let renewed_at = Instant::now();
        let renewed = nodes.node(old).renew(renewals.clone()).await.expect("it leads");
        assert_matches!(renewed[0], Renewed::Alive { .. });
        for other in (0..3).filter(|i| *i != old) {
            nodes.both(old, other, link);
        }

        // It never acknowledges a renewal, and commits nothing.
        let cut_off = nodes.node(old).clone();
        let renewing = tokio::spawn(async move {
            for attempt in 0.. {
                assert_eq!(cut_off.renew(renewals.clone()).await.map(|all| all.len()), None, "renewal {attempt}");
                tokio::task::yield_now().await;
            }
        });
        let alone = nodes.node(old).clone();
        let grant = async move { alone.propose_internal(acquire(session, "y", false).into()).await };
        let grant = tokio::spawn(grant);
        let new = nodes.leader(Some(old)).await;
        let elected_after = renewed_at.elapsed();
        let waiting = open_session(nodes.node(new), 3_600_000).await;
        let reply = nodes.node(new).propose(acquire(waiting, "x", true).into()).await.expect("committed").reply;
        let is_over = renewed_at.elapsed() >= TTL;
        assert!(is_over || matches!(reply, Reply::Queued { .. }), "its holder may still consider it valid: {reply:?}");
        let mut published = nodes.node(new).published();
        let token = |state: &leaseward_state::State| state.token(&lease("x"));
        let granted = published.wait_for(|now| token(&now.state).is_some_and(|token| token != first.token));
        let second = timeout(WAIT_MAX, granted).await.expect("in time").expect("the node is running").state.clone();
        let granted_after = renewed_at.elapsed();
        println!("{link:?}: elected {elected_after:?}, granted {granted_after:?} after the last renewal");
        assert!(granted_after >= TTL, "granted {granted_after:?} after the last renewal: its holder has {TTL:?}");
        assert!(token(&second) > Some(first.token));
        let grant = grant.await.expect("no panic");
        assert!(grant.is_err(), "a leader without a quorum granted a lease");
        assert!(!renewing.is_finished(), "a leader without a quorum acknowledged a renewal");
        renewing.abort();

        for other in (0..3).filter(|i| *i != old) {
            nodes.both(old, other, Link::Open);
        }
        let last = nodes.node(new).status().last_index;
        eventually("the old one follows", async || {
            let status = nodes.node(old).status();
            status.applied_index >= last && status.leader == Some(nodes.node(new).node())
        })
        .await;
        assert_eq!(nodes.node(old).leading(), None);
        let state = nodes.node(old).read().await.expect("readable").state;
        assert_eq!((token(&state), state.token(&lease("y"))), (token(&second), None), "what was never granted is gone");
    }
}

/// An isolated leader gets one change, and the leader of the other nodes gets another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_membership_change_commits_across_a_partition() {
    let nodes = Nodes::start().await;
    let old = nodes.leader(None).await;
    let (first, other) = ((old + 1) % 3, (old + 2) % 3);
    for to in [first, other] {
        nodes.both(old, to, Link::Silent);
    }
    let cut_off = nodes.node(old).clone();
    let promote = RpcRequest::Members(MemberChange::Promote(nodes.node(first).node()));
    let alone = tokio::spawn(async move { cut_off.ask_self(promote).await });
    let new = nodes.leader(Some(old)).await;
    let demote = || RpcRequest::Members(MemberChange::Demote(nodes.node(old).node()));
    let is_done = |response: &RpcResponse| matches!(response, RpcResponse::Done);
    eventually("the others continue without it", async || is_done(&nodes.node(new).ask_self(demote()).await)).await;

    for to in [first, other] {
        nodes.both(old, to, Link::Open);
    }
    let members = |i: usize| nodes.node(i).status().membership;
    let agree = || members(old) == members(new) && members(first) == members(other);
    eventually("all know the same members", async || agree()).await;
    let result = alone.await.expect("no panic");
    assert!(!is_done(&result), "a leader without a quorum changed the members");
    let votes = |i: usize| members(new).voters.iter().any(|voters| voters.contains(&nodes.node(i).node()));
    assert!(!votes(old) && nodes.node(old).leading().is_none(), "{:?}", members(new));

    let promote = || RpcRequest::Members(MemberChange::Promote(nodes.node(old).node()));
    eventually("it may vote again", async || {
        let leader = nodes.leader(None).await;
        is_done(&nodes.node(leader).ask_self(promote()).await)
    })
    .await;
    eventually("all vote", async || (0..3).all(votes) && agree()).await;
    let leader = nodes.leader(None).await;
    open_session(nodes.node(leader), 60_000).await;
}

/// Rule R4: the voters record their last acknowledgement to the old leader, so a long election ends no session early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_that_dies_with_the_leader_expires_no_later_than_otherwise() {
    const TTL: Duration = Duration::from_secs(3);
    const SILENCE: Duration = Duration::from_millis(1_000);
    let slow = Timing { election_min: SILENCE, election_max: SILENCE * 6 / 5, ..Timing::default() };
    let nodes = Nodes::timed(slow).await;
    let old = nodes.leader(None).await;
    let session = open_session(nodes.node(old), TTL.as_millis() as u64).await;
    let sent = Instant::now();
    let renewed = nodes.node(old).renew(vec![Renewal { session, known: Revision(0) }]).await.expect("it leads");
    assert_matches!(renewed[0], Renewed::Alive { .. });
    for other in (0..3).filter(|i| *i != old) {
        nodes.both(old, other, Link::Silent);
    }
    let new = nodes.leader(Some(old)).await;
    let elected = sent.elapsed();
    assert!(elected >= SILENCE * 9 / 10, "elected after {elected:?}: too soon to prove anything");
    let mut published = nodes.node(new).published();
    let expired = published.wait_for(|now| now.state.session(session).is_none());
    drop(timeout(WAIT_MAX, expired).await.expect("in time").expect("the node is running"));
    let ended = sent.elapsed();
    println!("elected {elected:?}, ended {ended:?} after its last renewal");
    assert!(ended >= TTL.mul_f64(0.999 / 1.001), "it ended {ended:?} after its last renewal: its holder has {TTL:?}");
    assert!(ended < TTL + elected / 2, "it ended {ended:?} after its last renewal, counted from the election");
}

/// Rule R4: the old leader's own acknowledgement may be the only one that the new leader's voters know of.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_leader_reports_its_own_acknowledgements_with_its_vote() {
    const TTL: Duration = Duration::from_secs(3);
    let mut nodes = Nodes::start().await;
    let old = nodes.leader(None).await;
    let (new, dies) = ((old + 1) % 3, (old + 2) % 3);
    let session = open_session(nodes.node(old), TTL.as_millis() as u64).await;
    let last = nodes.node(old).status().last_index;
    eventually("every node has it", async || (0..3).all(|i| nodes.node(i).status().applied_index >= last)).await;
    let opened = Instant::now();
    // A period without any renewal.
    tokio::time::sleep(TTL * 4 / 10).await;
    nodes.link(old, new, Link::Broken);
    let sent = Instant::now();
    let renewed = nodes.node(old).renew(vec![Renewal { session, known: Revision(0) }]).await.expect("it leads");
    assert_matches!(renewed[0], Renewed::Alive { .. });
    nodes.stop_node(dies).await;
    nodes.link(old, new, Link::Open);
    eventually("the other one leads", async || {
        let transfer = MemberChange::Transfer(Some(nodes.node(new).node()));
        nodes.node(old).ask_self(RpcRequest::Members(transfer)).await;
        nodes.node(new).leading().is_some()
    })
    .await;
    let elected = sent.elapsed();
    let mut published = nodes.node(new).published();
    let expired = published.wait_for(|now| now.state.session(session).is_none());
    drop(timeout(WAIT_MAX, expired).await.expect("in time").expect("the node is running"));
    let ended = sent.elapsed();
    println!("opened {:?} before, elected {elected:?}, ended {ended:?} after its renewal", sent - opened);
    assert!(ended >= TTL.mul_f64(0.999 / 1.001), "it ended {ended:?} after its renewal: its holder has {TTL:?}");
}

impl Nodes {
    /// Simulates a power loss of a node's machine: its connections are not closed.
    async fn cut_power(&mut self, i: usize) {
        for other in (0..3).filter(|other| *other != i) {
            self.relays[other].cut_power(self.source(i));
            self.relays[i].cut_power(self.source(other));
        }
        self.stop_node(i).await;
    }

    /// Waits until a node is in service. Returns how long that took.
    async fn until_in_service(&self, i: usize) -> Duration {
        let began = Instant::now();
        let node = self.node(i);
        let part = async {
            tokio::select! {
                () = node.ready() => {}
                why = quarantined(node) => panic!("n{i} is out: {why}"),
            }
        };
        timeout(WAIT_MAX, part).await.expect("the node is in service");
        began.elapsed()
    }
}

async fn quarantined(node: &Replica) -> String {
    loop {
        match node.status().quarantined {
            Some(reason) => return reason,
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Its peers still have its old connections open, and receive nothing on them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_returns_to_service_after_each_power_loss() {
    let mut nodes = Nodes::start().await;
    let session = open_session(nodes.node(0), 3_600_000).await;
    for round in 0..3 {
        let leader = nodes.leader(None).await;
        let victim = if round == 1 { leader } else { (leader + 1) % 3 };
        nodes.cut_power(victim).await;
        nodes.start_node(victim).await;
        let after = nodes.until_in_service(victim).await;
        println!("round {round}: n{victim} is in service after {after:?}");
        assert!(after < SILENT_MAX + Duration::from_secs(2), "the node is in service after {after:?}");
        let new = nodes.leader(None).await;
        let write = nodes.node(new).propose(acquire(session, &format!("round-{round}"), false).into());
        assert_matches!(write.await.expect("committed").reply, Reply::Granted { .. });
        let last = nodes.node(new).status().last_index;
        eventually("it has everything", async || nodes.node(victim).status().applied_index >= last).await;
    }
}

/// The original has no requests to send. Only its pings distinguish it from a node whose machine lost power.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_of_a_running_node_is_detected_and_the_original_continues() {
    let mut nodes = Nodes::start().await;
    let leader = nodes.leader(None).await;
    let victim = (leader + 1) % 3;
    nodes.stop_node(victim).await;
    let copied = nodes.dir.path().join("copy");
    copy_tree(&nodes.settings(victim).data, &copied);
    nodes.start_node(victim).await;
    nodes.until_in_service(victim).await;
    let last = nodes.node(leader).status().last_index;
    eventually("it follows", async || nodes.node(victim).status().applied_index >= last).await;

    // The third node has no connection from the original, so it sees the copy first.
    let third = (leader + 2) % 3;
    nodes.link(victim, third, Link::Broken);
    eventually("it is gone there", async || nodes.relays[third].open(nodes.source(victim)) == 0).await;
    nodes.link(victim, third, Link::Open);
    let listen = local();
    let settings = Settings { data: copied, listen, advertise: listen.to_string(), ..nodes.settings(victim) };
    let copy = Replica::start(settings, Start::Bootstrap, StartOptions::default()).await.expect("it starts");
    assert_eq!(copy.node(), nodes.node(victim).node());
    let reason = tokio::select! {
        () = copy.ready() => panic!("a clone is in service together with its original"),
        reason = timeout(WAIT_MAX, quarantined(&copy)) => reason.expect("it is refused"),
    };
    println!("refused: {reason}");
    assert!(reason.contains("another process is already running as node"), "{reason}");
    // Requests to it fail at once.
    let failed_at = Instant::now();
    let code = |error: NotCommitted| error.to_string().contains("LW0603");
    assert!(copy.read().await.is_err_and(code));
    assert!(copy.propose(Command::EndSession { session: SessionId(1) }.into()).await.is_err_and(code));
    assert!(failed_at.elapsed() < Duration::from_secs(1), "after {:?}", failed_at.elapsed());
    // While the copy still runs, the original and the third one have to do without the leader.
    nodes.stop_node(leader).await;
    nodes.leader(None).await;
    let session = open_session(nodes.node(victim), 60_000).await;
    let reply = nodes.node(victim).propose(acquire(session, "original", false).into()).await.expect("committed").reply;
    assert_matches!(reply, Reply::Granted { .. });
    copy.stop().await;
}

/// The requester disconnects while the next leader is unreachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_handover_does_not_silence_the_leader() {
    let nodes = Nodes::timed(no_election_timing()).await;
    let leader = nodes.leader(None).await;
    let target = (leader + 1) % 3;
    open_session(nodes.node(leader), 60_000).await;
    let (successor, term) = (nodes.node(target).node(), nodes.node(leader).status().term);
    eventually("it follows", async || nodes.node(target).status().last_index >= nodes.node(leader).status().last_index)
        .await;
    nodes.link(leader, target, Link::Broken);
    let transfer = nodes.node(leader).ask_self(RpcRequest::Members(MemberChange::Transfer(Some(successor))));
    assert!(timeout(Duration::from_millis(100), transfer).await.is_err(), "it was handed over");
    nodes.link(leader, target, Link::Open);
    let hung_up = Instant::now();
    let follower = (leader + 2) % 3;
    eventually("some elections could have been", async || {
        let status = nodes.node(follower).status();
        assert_eq!((status.term, status.leader), (term, Some(nodes.node(leader).node())), "{:?}", hung_up.elapsed());
        hung_up.elapsed() > Duration::from_secs(4)
    })
    .await;
}

/// Its last proposal is in no other log, and its core never responds to it, because the others' logs begin later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_leader_restored_by_a_snapshot_commits_when_reelected() {
    let nodes = Nodes::start().await;
    let old = nodes.leader(None).await;
    let others = (0..3).filter(|i| *i != old);
    // A membership change holds proposals back, so this waits for the last one to end.
    let open = Command::OpenSession { name: "before".into(), ttl_ms: 60_000 };
    nodes.node(old).propose(open.into()).await.expect("committed");
    others.clone().for_each(|other| nodes.both(old, other, Link::Silent));
    // One of the entries in flight may be the leader's own record of the new voters.
    let mut alone = Vec::new();
    eventually("the most entries are in flight", async || {
        let cut_off = nodes.node(old).clone();
        let status = cut_off.status();
        let open = Command::OpenSession { name: "alone".into(), ttl_ms: 60_000 };
        alone.push(tokio::spawn(async move { cut_off.propose_internal(open.into()).await }));
        status.last_index >= status.applied_index + BATCHES_IN_FLIGHT_MAX as u64
    })
    .await;
    let last = nodes.node(old).status().last_index;
    let new = nodes.leader(Some(old)).await;
    let newest_file = log_files(&nodes, new).pop_last().expect("it has a log");
    let mut servers = 0;
    eventually("the new leader has compacted the entries after that", async || {
        let reply = nodes.node(new).propose(large_server(servers).into()).await.expect("committed").reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        servers += 1;
        let is_gone = log_files(&nodes, new).first().is_some_and(|oldest| *oldest > newest_file);
        is_gone && nodes.node(new).status().snapshot_index > last + 20
    })
    .await;
    let before = nodes.relays[old].bulk_request_bytes();
    others.for_each(|other| nodes.both(old, other, Link::Open));
    let newest = nodes.node(new).status().last_index;
    eventually("the old one has everything", async || nodes.node(old).status().applied_index >= newest).await;
    // Log entries do not use the bulk connection. The number of servers in the snapshot varies.
    let passed = nodes.relays[old].bulk_request_bytes() - before;
    assert!(passed > 100_000, "it came by its log, so this shows nothing: {passed} bytes");
    for outcome in alone {
        assert!(outcome.await.expect("no panic").is_err(), "a leader without a quorum committed");
    }

    let successor = nodes.node(old).node();
    eventually("it leads again", async || {
        nodes.node(new).ask_self(RpcRequest::Members(MemberChange::Transfer(Some(successor)))).await;
        nodes.node(old).leading().is_some()
    })
    .await;
    let open = Command::OpenSession { name: "again".into(), ttl_ms: 60_000 };
    eventually("it commits", async || nodes.node(old).propose_internal(open.clone().into()).await.is_ok()).await;
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("made");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let target = to.join(entry.file_name());
        match entry.file_type().expect("typed").is_dir() {
            true => copy_tree(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).expect("copied")),
        }
    }
}
