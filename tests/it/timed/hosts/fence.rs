//! Servers that require the network fence: their placement, and that an unattended host stops responding.
//!
//! An unmanaged program responds at the server's addresses on the old host and outlives the server, so only the fence
//! can stop its responses.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_tests::eventually;
use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::probe::Probe;
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::stamps::{Stamps, boot_ns};
use rustix::process::Signal;

use super::{FAILOVER_MAX, Floating, NAME, NO_GAP, PORT};
use crate::scenario::{TTL, victim};

const REQUIRED: &str = "requires_fence = \"F3\"\n";

/// Where the bystander listens.
const BYSTANDER_PORT: u16 = 7001;

/// The grace period that F3 allows after a deadline.
const GRACE: Duration = Duration::from_millis(100);

/// How long after that the addresses must stay silent.
const SILENT_FOR: Duration = Duration::from_millis(300);

/// An unmanaged program on a host, which responds at every address there.
struct Bystander(Child);

impl Bystander {
    fn on(hosts: &Hosts, host: usize) -> Self {
        let stamps = hosts.dir().join("bystander");
        let mut command = hosts.network().command(HOSTS[host], Path::new(victim()));
        command.arg("stamp").arg(stamps).args(["--greet", &BYSTANDER_PORT.to_string()]);
        command.env("LEASEWARD_TOKEN", "1").env("LEASEWARD_MACHINE", HOSTS[host]);
        Self(command.spawn().expect("it starts"))
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// A server that requires the fence is not placed on a machine without one, and `explain` says why.
#[tokio::test]
async fn hosts_without_a_fence() {
    let Some(hosts) = Hosts::fenced(Timing::default(), &[2]).await else { return };
    let fence_level =
        |hosts: &Hosts, host: &str| hosts.get(&format!("/v1/machines/{host}")).expect("it is shown")["fence"].clone();
    if fence_level(&hosts, HOSTS[2]) != "F3" {
        left_out!("no machine earns F3 here");
        return;
    }
    assert_eq!([fence_level(&hosts, HOSTS[0]), fence_level(&hosts, HOSTS[1])], ["F2", "F2"]);
    let stamps = Stamps::at(&hosts.dir().join("stamps"));
    let scenario = Floating { hosts, stamps, probes: Vec::new() };
    let file = scenario.file(&[]);
    let text = fs::read_to_string(&file).expect("written") + REQUIRED;
    let two = text.replace(&format!("{HOSTS:?}"), &format!("{:?}", &HOSTS[..2]));
    assert_ne!(two, text);
    fs::write(&file, two).expect("written");
    // Without that flag the spec is refused, because no candidate could ever run it.
    scenario.hosts.must(&["server", "apply", "-f", &file, "--no-wait", "--force"]);
    let reason = "its fence level is F2; F3 is required";
    let explained = |hosts: &Hosts| hosts.must(&["explain", &format!("server/{NAME}"), "-o", "json"]);
    scenario.hosts.until("both reasons are shown", async |hosts| explained(hosts).matches(reason).count() == 2).await;
    assert_eq!(scenario.stamps.instances(), [], "it runs without what it requires");

    fs::write(&file, &text).expect("written");
    scenario.hosts.must(&["server", "apply", "-f", &file]);
    assert_eq!(scenario.hosts.phase(NAME, "running").await["machine"], HOSTS[2], "the last of its candidates");
    assert_eq!(scenario.stamps.exclusive().len(), 1);
    assert_eq!(explained(&scenario.hosts).matches(reason).count(), 2);
}

mod alone {
    use super::*;

    /// With the agent and the shim stopped, still no packet leaves after the deadline. Only then does the new instance
    /// start.
    #[tokio::test]
    async fn unattended_host_stops_responding() {
        let Some(hosts) = Hosts::fenced(Timing::short(), &[0, 1]).await else { return };
        if hosts.get("/v1/machines/h1").expect("it is shown")["fence"] != "F3" {
            left_out!("no machine earns F3 here");
            return;
        }
        let stamps = Stamps::at(&hosts.dir().join("stamps"));
        let mut scenario = Floating { hosts, stamps, probes: Vec::new() };
        let file = scenario.file(&[]);
        fs::write(&file, fs::read_to_string(&file).expect("written") + REQUIRED).expect("written");
        scenario.hosts.must(&["server", "apply", "-f", &file]);
        let addresses = [scenario.hosts.floating(), scenario.hosts.floating_v6()];
        let probes = |port| addresses.map(|ip| scenario.hosts.probe(SocketAddr::new(ip, port)));
        let (servers, _bystander) = (probes(PORT), Bystander::on(&scenario.hosts, 0));
        let bystander_probes = probes(BYSTANDER_PORT);
        scenario.probes = servers.into();
        let old = scenario.response_after_token(0).await;
        assert_eq!(old.machine, HOSTS[0], "its first candidate");
        scenario.hosts.lead(0).await;
        let lead = boot_ns();
        eventually("the bystander responds", async || {
            bystander_probes.iter().all(|probe| probe.newest(lead).is_some())
        })
        .await;

        scenario.hosts.signal_all(0, Signal::STOP);
        let stopped = boot_ns();
        // Takes the second line of the fence away: only nft is left.
        addresses.iter().for_each(|ip| scenario.hosts.network().make_address_permanent(HOSTS[0], *ip));
        let closed = stopped + (TTL + GRACE).as_nanos() as u64;
        eventually("the deadline has passed", async || boot_ns() > closed + SILENT_FOR.as_nanos() as u64).await;
        let last = |probe: &Probe| probe.newest(stopped).expect("it should have answered until the deadline").at;
        for probe in &bystander_probes {
            let after = Duration::from_nanos(last(probe) - stopped);
            println!("unattended: the old host's last response came {after:?} after its agent stopped");
            assert!(last(probe) <= closed, "the old host answered {after:?} after its agent stopped");
        }

        assert_eq!(scenario.response_after_token(old.token).await.machine, HOSTS[1]);
        scenario.check_gaps("unattended", stopped, FAILOVER_MAX);
        let instances = scenario.stamps.exclusive();
        assert_eq!(instances.len(), 2, "{instances:?}");
        assert!(instances[0].last < stopped + TTL.as_nanos() as u64, "it outlived its deadline");
        assert!(
            bystander_probes.iter().all(|probe| last(probe) < instances[1].first),
            "the new copy began before the old host was silent"
        );
        assert!(addresses.iter().all(|ip| scenario.hosts.network().has(HOSTS[0], *ip)), "it is the packets that stop");

        // Awake again it gives them up, and takes nothing back.
        scenario.hosts.signal_all(0, Signal::CONT);
        scenario
            .hosts
            .until("its addresses are gone", async |hosts| addresses.iter().all(|ip| hosts.owners_of(*ip) == [1]))
            .await;
        let awake = boot_ns();
        scenario.until_response_since(awake + TTL.as_nanos() as u64).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that woke up moved something");
        scenario.check_gaps("awake again", awake, NO_GAP);
    }
}
