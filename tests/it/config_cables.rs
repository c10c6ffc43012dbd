//! Network cost of a config version, from the hosts' interface counters. The publisher's host has no agent. Requires
//! root.

use std::fs;
use std::path::PathBuf;

use leaseward_tests::hosts::{CLIENT, HOSTS, Hosts, Setup};
use leaseward_tests::{binary, fill_with_noise};
use rustix::process::Signal;

use crate::machines::hosts;

/// The number and the size of the files, which are incompressible.
const FILES: usize = 40;
const FILE_BYTES: usize = 600 << 10;

/// The traffic that each host received and sent, as shares of the bytes of the set.
#[derive(Debug)]
struct Traffic {
    voters: [(f64, f64); 3],
    publisher: (f64, f64),
}

fn source(hosts: &Hosts) -> PathBuf {
    hosts.dir().join("noise")
}

fn add_file(hosts: &Hosts, name: &str, bytes: usize) {
    let mut noise = vec![0; bytes];
    fill_with_noise(&mut noise);
    fs::create_dir_all(source(hosts)).and_then(|()| fs::write(source(hosts).join(name), noise)).expect("written");
}

/// Puts this many random bytes at the start of every 30 KiB of each file, publishes that, and waits for every member.
/// The agent of a host that is `offline` is started only after the commit.
async fn publish(hosts: &mut Hosts, changed: usize, offline: Option<usize>) -> Traffic {
    fs::create_dir_all(source(hosts)).expect("a directory");
    for path in (0..FILES).map(|i| source(hosts).join(i.to_string())) {
        let mut file = fs::read(&path).unwrap_or_else(|_| vec![0; FILE_BYTES]);
        file.chunks_mut(30 << 10).for_each(|page| fill_with_noise(&mut page[..changed]));
        fs::write(path, file).expect("written");
    }
    // As a job that is given a new machine each time.
    fs::remove_dir_all(hosts.dir().join("cache")).ok();
    let traffic = |hosts: &Hosts| [HOSTS[0], HOSTS[1], HOSTS[2], CLIENT].map(|host| hosts.network().traffic(host));
    let before = traffic(hosts);
    offline.into_iter().for_each(|host| hosts.kill_agent(host));
    hosts.must(&["config", "publish", "noise", "--no-wait", "--from", source(hosts).to_str().expect("text")]);
    offline.into_iter().for_each(|host| hosts.start_agent(host));
    let tree = leaseward_sync::scan(&source(hosts)).expect("it was written");
    let has_content = |host: &&str| {
        let dir = hosts.dir().join(host);
        let stored = leaseward_sync::stored(&dir.join("data/blobs")).expect("the voter's store");
        tree.digests().all(|digest| stored.contains_key(&digest))
            && fs::read(dir.join("sets/noise/0")).ok() == fs::read(source(hosts).join("0")).ok()
    };
    hosts.until("each voter and each member has it", async |_| HOSTS.iter().all(has_content)).await;
    let after = traffic(hosts);
    for (host, name) in HOSTS.iter().flat_map(|host| (0..FILES).map(move |i| (host, i.to_string()))) {
        let live = fs::read(hosts.dir().join(host).join("sets/noise").join(&name)).expect("it is live");
        assert!(live == fs::read(source(hosts).join(&name)).expect("it was written"), "{name} on {host}");
    }
    let share = |bytes: u64| bytes as f64 / (FILES * FILE_BYTES) as f64;
    let traffic_of = |host: usize| (share(after[host].0 - before[host].0), share(after[host].1 - before[host].1));
    let traffic = Traffic { voters: [0, 1, 2].map(traffic_of), publisher: traffic_of(3) };
    println!("{traffic:.3?}");
    traffic
}

/// Publishes five versions in a row, each with a new file. Returns the bytes that the third host received, as a share
/// of those files.
async fn publish_series(hosts: &Hosts, name: &str) -> f64 {
    let (before, bytes) = (hosts.network().traffic(HOSTS[2]).0, FILES * FILE_BYTES / 10);
    for round in 0..5 {
        add_file(hosts, &format!("{name}-{round}"), bytes);
        hosts.must(&["config", "publish", "noise", "--no-wait", "--from", source(hosts).to_str().expect("text")]);
    }
    let last = hosts.dir().join(HOSTS[2]).join(format!("sets/noise/{name}-4"));
    hosts.until("its member has them", async |_| last.exists()).await;
    let share = (hosts.network().traffic(HOSTS[2]).0 - before) as f64 / (5 * bytes) as f64;
    println!("in a row: {share:.3}");
    share
}

mod timed {
    use super::*;

    /// The publisher sends a version to one voter, which sends it to the others. Members fetch it from their local
    /// voter.
    #[tokio::test]
    async fn each_voter_receives_a_chunk_once_and_an_edit_as_a_delta() {
        let Some(mut hosts) = hosts(Setup::default()).await else { return };
        let first = publish(&mut hosts, 30 << 10, None).await;
        assert!(first.voters.iter().all(|(received, _)| (1.0..1.1).contains(received)), "each voter once");
        assert!(
            (2.0..2.2).contains(&first.voters.iter().map(|(_, sent)| sent).sum::<f64>()),
            "two have it from a third"
        );

        // A thirtieth of the bytes, in nearly every chunk: three times what an entry of the log carries.
        let edit = publish(&mut hosts, 1 << 10, None).await;
        assert!(edit.publisher.0 + edit.publisher.1 < 0.15, "the publisher sends patches");
        assert!(edit.voters.iter().all(|(received, _)| *received < 0.15), "each voter receives a delta, or fetches it");

        hosts.lead(0).await;
        let missed = publish(&mut hosts, 1 << 10, Some(2)).await;
        assert!(missed.voters[2].0 < 0.15, "a voter that was offline fetches the delta, and so does its member");

        for offline in [None, Some(2)] {
            add_file(&hosts, &format!("new-{}", offline.is_some()), FILES * FILE_BYTES / 4);
            let out_of_band = publish(&mut hosts, 16, offline).await;
            // A member that comes back may not wait for its voter.
            let max_share = if offline.is_some() { 0.65 } else { 0.35 };
            assert!(
                out_of_band.voters.iter().all(|(received, _)| *received < max_share),
                "edits are sent as a delta, even together with new content"
            );
        }
    }

    /// A quorum does not wait for this voter. It and its member learn of each version while it is still receiving it.
    #[tokio::test]
    async fn slow_link_carries_each_chunk_once_and_its_voter_outlasts_a_stalled_sender() {
        leaseward_test_support::only_in_slow_suite!();
        let Some(mut hosts) = hosts(Setup::default()).await else { return };
        hosts.lead(1).await;
        // One transfer takes longer than a sender may be silent.
        hosts.network().set_rate_to(HOSTS[2], Some(14_000));
        let first = publish(&mut hosts, 30 << 10, None).await;
        assert!(first.voters[2].0 < 1.3, "once, except for a response of 4 MiB that timed out");
        add_file(&hosts, "new", FILES * FILE_BYTES / 4);
        let out_of_band = publish(&mut hosts, 1 << 10, None).await;
        assert!(out_of_band.voters[2].0 < 0.5, "the delta once, and what is new");

        // The wait for a stalled disk is short, so some content arrives twice. Without the waits, the factor was 1.8 or
        // more.
        let is_once = async |name| publish_series(&hosts, name).await < 1.5;
        assert!(is_once("a").await || is_once("b").await || is_once("c").await, "data in flight is not sent again");

        add_file(&hosts, "last", FILES * FILE_BYTES / 2);
        hosts.must(&["config", "publish", "noise", "--no-wait", "--from", source(&hosts).to_str().expect("text")]);
        hosts.signal_all(0, Signal::STOP);
        let live = hosts.dir().join(HOSTS[2]).join("sets/noise/last");
        assert!(!live.exists(), "it was still being given");
        hosts.network().set_rate_to(HOSTS[2], None);
        hosts.until("its member has it", async |_| live.exists()).await;
    }

    #[tokio::test]
    async fn a_first_version_reaches_every_voter_while_its_publisher_still_sends() {
        let Some(hosts) = hosts(Setup::default()).await else { return };
        let bytes = (FILES * FILE_BYTES) as u64;
        add_file(&hosts, "large", bytes as usize);
        let network = hosts.network();
        network.set_rate(CLIENT, Some(40_000));
        let (mut command, api) = (network.command(CLIENT, &binary()), format!("{}:7420", network.v4(1)));
        command.args(["config", "publish", "noise", "--no-wait", "--addr", &api, "--from"]).arg(source(&hosts));
        let mut publisher = command.env("XDG_CACHE_HOME", hosts.dir().join("cache")).spawn().expect("it starts");
        hosts
            .until("each voter has some", async |_| HOSTS.iter().all(|host| network.traffic(host).0 > bytes / 10))
            .await;
        let sent = network.traffic(CLIENT).1;
        assert!(publisher.wait().expect("it ends").success());
        assert!(sent < bytes, "{sent} of {bytes} bytes were sent by then");
    }
}
