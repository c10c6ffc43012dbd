//! Servers outlive the troubles of their agent and its voter, on TLS clusters.

use std::fs;

use leaseward::{AgentConfig, Cluster};
use leaseward_tests::binary;
use leaseward_tests::site::Site;

/// Starts a server that records each of its starts, and waits until it runs on the first candidate.
async fn start_server(site: &Site, candidates: &[&str]) {
    let script = format!("echo $LEASEWARD_MACHINE >>{}; exec sleep 999", site.path("starts").display());
    let spec = format!("command = ['sh', '-c', '{script}']\ncandidates = {candidates:?}\n");
    fs::write(site.path("s.toml"), spec).expect("written");
    site.until(&format!("leaseward machine ls | grep '^{} .*connected'", candidates[0])).await;
    site.works("leaseward server apply -f s.toml");
    site.until("test -s starts").await;
}

/// Checks that the server has started once, and still runs.
fn assert_undisturbed(site: &Site, machine: &str) {
    assert_eq!(site.works("cat starts"), machine);
    assert_eq!(leaseward_machine::live_shims(&site.path(machine).join("agent/run")).len(), 1);
}

fn edit(site: &Site, machine: &str, from: &str, to: &str) {
    let path = site.path(&format!("{machine}.toml"));
    let text = fs::read_to_string(&path).expect("the settings");
    assert!(text.contains(from), "{text}");
    fs::write(path, text.replace(from, to)).expect("written");
}

#[tokio::test]
async fn damaged_voter_is_reported_keeps_its_servers_and_recovers() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    start_server(&site, &["n3", "n1"]).await;
    site.stop("n3");
    site.works("rm log/n3; cp n3/identity good; echo damaged >n3/identity");
    site.start("n3");

    site.until("leaseward status | grep 'voter n3 is out of service: .*identity.*LW0604'").await;
    for name in ["n1", "n2"] {
        let shows_reason =
            format!("leaseward status --addr {} | grep 'n3 is out of service: .*LW0604'", site.api(name));
        site.until(&[shows_reason.as_str(); 5].join(";")).await;
    }
    site.until("grep -q 'session resumed' log/n3").await;
    let probe = |path| site.works(&format!("curl -sk -w ' %{{http_code}}' https://{}/{path}", site.api("n3")));
    assert_eq!(probe("livez"), "ok\n 200");
    assert!(probe("readyz").contains("LW0604") && probe("readyz").ends_with(" 503"), "{}", probe("readyz"));
    site.works(&format!("leaseward --addr {},{} kv put a 1", site.api("n3"), site.api("n1")));

    // The certificate must not expire meanwhile.
    site.works("leaseward cert renew n3");
    site.until("grep -q 'certificate renewed' log/n3").await;

    // A directory that looks new may only be unmounted.
    site.works("rm n3/identity");
    site.until("leaseward status | grep 'voter n3 is out of service: .*lost its identity'").await;
    site.works("cp good n3/identity");
    site.until_three_vote("n1").await;
    assert_undisturbed(&site, "n3");
}

#[tokio::test]
async fn restart_keeps_servers_through_a_new_ttl_and_name_and_a_copy_is_reported() {
    let mut site = Site::new();
    site.init("").await;
    site.join("m1", "member").await;
    start_server(&site, &["m1", "n1"]).await;

    // Without `name`, the default would be this host's name.
    edit(&site, "m1", "name = \"m1\"", "");
    for (from, to) in [(10, 12), (12, 9)] {
        site.stop("m1");
        edit(&site, "m1", &format!("\"{from}s\""), &format!("\"{to}s\""));
        site.start("m1");
        site.until(&format!("grep 'changed the session.*to_ms.:{to}000' log/m1")).await;
    }

    site.renumber("copy");
    site.works("mkdir -p copy/agent; cp -a m1/tls copy; cp m1/agent/session.json copy/agent");
    site.works("sed 's,/m1,/copy,; /^.node.$/a name = \"m1\"' m1.toml >copy.toml");
    site.start("copy");
    site.until("leaseward status | grep 'another host claims the name of machine m1'").await;
    assert_undisturbed(&site, "m1");
}

#[tokio::test]
async fn renamed_machine_lets_its_servers_fail_over() {
    let mut site = Site::new();
    for name in ["n1", "m1"] {
        site.renumber(name);
    }
    site.configure("n1", &[], "[timing]\nlease_ttl = '10s'\n");
    site.configure("m1", &["n1"], "[timing]\nlease_ttl = '10s'\n");
    edit(&site, "m1", "[node]", "[node]\nrole = 'member'");
    site.start("n1");
    site.start("m1");
    site.until(&format!("leaseward context add test {} && leaseward context use test", site.api("n1"))).await;
    start_server(&site, &["m1", "n1"]).await;

    site.stop("m1");
    edit(&site, "m1", "name = \"m1\"", "name = \"m2\"");
    site.start("m1");
    site.until("grep n1 starts").await;
    site.works("leaseward machine ls | grep '^m2 .*connected'");
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn embedded_agent_keeps_its_servers_without_its_node_or_its_hosts_runtime() {
        let mut site = Site::new();
        site.init("").await;
        let (flags, peer) = (site.flags("n2"), site.peer("n1"));
        site.works(&format!("leaseward join {peer} {flags} --token $(leaseward token create n2 --join --role voter)"));
        let node = Cluster::builder().data_dir(site.path("n2")).listen(site.peer("n2").parse().unwrap()).peers([peer]);
        let config = || AgentConfig {
            real_time: false,
            ..AgentConfig::new("n2".parse().unwrap(), site.path("n2/agent"), binary())
        };

        // The node never starts.
        let agent = node.agent(config()).await.unwrap();
        start_server(&site, &["n2", "n1"]).await;
        agent.detach().await;
        let agent = node.agent(config()).await.unwrap();

        // Both of the host's workers block for longer than the TTL.
        let block = || tokio::spawn(async move { std::thread::sleep(leaseward_core::internal::limits::TTL * 3 / 2) });
        futures_util::future::join_all([block(), block()]).await;
        assert_undisturbed(&site, "n2");
        agent.stop().await.unwrap();
        site.until("grep n1 starts").await;
    }
}
