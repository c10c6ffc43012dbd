//! How many connections real agents hold, and to which voters.

use leaseward_core::internal::balance;
use leaseward_state::MachineName;
use leaseward_test_support::left_out;
use leaseward_tests::relay::Source;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, RELAYS, eventually, is_slow_run, sockets};
use rustix::process::Signal;

const MACHINES: usize = 6;

/// Returns the connections that a member should have to each voter: one, to the best that is not lost.
fn expected(machine: &str, peers: &[String; 3], lost: Option<usize>) -> [usize; 3] {
    let mut ranked: Vec<_> = (0..3).filter(|voter| Some(*voter) != lost).map(|voter| peers[voter].clone()).collect();
    balance::rank(&MachineName::new(machine).expect("a name"), &mut ranked);
    peers.each_ref().map(|peer| usize::from(*peer == ranked[0]))
}

fn connections(pid: u32, peers: &[String; 3]) -> [usize; 3] {
    sockets::to_ports(pid, peers.each_ref().map(|peer| peer.parse::<std::net::SocketAddr>().expect("valid").port()))
}

async fn until_spread(lab: &Lab, lost: Option<usize>) {
    until_spread_over(lab, &[0, 1, 2].map(|voter| lab.peer(voter).to_string()), lost).await;
}

async fn until_spread_over(lab: &Lab, peers: &[String; 3], lost: Option<usize>) {
    for i in 0..MACHINES {
        let found = async |lab: &Lab| Some(connections(lab.agent_pid(i), peers));
        lab.until("the member has one connection", found, expected(&format!("m{}", i + 1), peers, lost)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_hold_one_connection_each_and_spread_over_the_responsive_voters() {
    let lab = Lab::start(Plan { machines: MACHINES, ..Plan::default() }).await;
    until_spread(&lab, None).await;
    let follower = (lab.leader().await + 1) % 3;
    lab.signal_voter(follower, Signal::STOP);
    until_spread(&lab, Some(follower)).await;
    lab.signal_voter(follower, Signal::CONT);
    if is_slow_run() {
        until_spread(&lab, None).await;
    } else {
        left_out!("the return to a recovered voter takes up to 40 s; set LEASEWARD_SLOW=1");
    }
}

/// The voters advertise their relays, and only m1 is configured with those addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_move_to_their_voter_through_the_configured_address() {
    let plan = Plan { machines: MACHINES, relayed: true, ..Plan::default() };
    let lab = Lab::start(plan).await;
    let advertised = [0, 1, 2].map(|voter| format!("{RELAYS}:{}", lab.peer(voter).port()));
    until_spread_over(&lab, &advertised, None).await;
    let relayed = async |lab: &Lab| Some(lab.relays().iter().map(|relay| relay.open(Source::Client)).sum::<usize>());
    lab.until("only m1 uses a relay", relayed, 1).await;
}

#[tokio::test]
async fn with_tls_a_member_holds_one_connection_and_a_voter_uses_its_own_node() {
    let (mut site, voters) = (Site::new(), ["n1", "n2", "n3"]);
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    site.join("m1", "member").await;
    let peers = voters.map(|name| site.peer(name));
    eventually("m1 has one connection", async || connections(site.pid("m1"), &peers) == expected("m1", &peers, None))
        .await;
    for (i, name) in voters.into_iter().enumerate() {
        eventually("a voter's agent uses its own node", async || connections(site.pid(name), &peers)[i] == 1).await;
    }
}
