//! Forming a cluster from one template, changing addresses, and clients that are given two clusters.

use leaseward::Cluster;
use leaseward_tests::site::Site;

const ALL: [&str; 3] = ["a", "b", "c"];

async fn from_template() -> Site {
    let mut site = Site::new();
    ALL.iter().for_each(|name| drop(site.renumber(name)));
    ALL.iter().for_each(|name| start(&mut site, name));
    site.until_three_vote("c").await;
    site.works(&format!("leaseward --addr {} lease acquire kept --ttl 10m", site.api("a")));
    site
}

fn start(site: &mut Site, name: &str) {
    site.configure(name, &ALL, "bootstrap_expect = 3");
    site.start(name);
}

async fn until_formed(site: &Site) {
    for name in ALL {
        site.until_three_vote(name).await;
        let cli = format!("leaseward --addr {}", site.api(name));
        site.until(&format!("{cli} lease get kept; {cli} node ls -o wide | grep {}", site.peer(name))).await;
    }
}

#[tokio::test]
async fn a_founder_with_an_empty_disk_rejoins_and_never_founds_a_second_cluster() {
    let mut site = from_template().await;
    until_formed(&site).await;
    let founder = ALL.into_iter().min_by_key(|name| site.peer(name)).unwrap();
    ALL.iter().for_each(|name| site.kill(name));
    site.works(&format!("rm -r {founder} log/{founder}"));
    site.start(founder);
    site.until(&format!("grep 'cannot form the cluster' log/{founder}")).await;
    assert!(!site.path(founder).join("identity").exists());
    ALL.iter().filter(|name| **name != founder).for_each(|name| site.start(name));
    until_formed(&site).await;
}

#[tokio::test]
async fn an_emptied_first_node_without_peers_in_its_settings_founds_no_second_cluster() {
    let mut site = Site::new();
    for name in ALL {
        site.renumber(name);
        site.configure(name, if name == "a" { &[] } else { &["a"] }, "");
        site.start(name);
    }
    site.until_three_vote("c").await;
    site.works(&format!("leaseward --addr {} lease acquire kept --ttl 10m", site.api("a")));
    site.kill("a");
    site.works("rm -r a");
    site.fails("timeout 60 leaseward agent --config a.toml", "LW0409");

    // The refusal outlasts the calls that caused it.
    ALL[1..].iter().for_each(|name| site.kill(name));
    site.fails("timeout 60 leaseward agent --config a.toml", "cluster-exists");

    ALL[1..].iter().for_each(|name| site.start(name));
    site.until(&format!("leaseward join {} --replace --config a.toml --no-start", site.peer("b"))).await;
    site.start("a");
    until_formed(&site).await;
}

#[tokio::test]
async fn one_voter_and_then_all_voters_return_at_new_addresses() {
    let mut site = from_template().await;
    for moved in [&ALL[2..], &ALL] {
        for name in moved {
            site.kill(name);
            site.renumber(name);
        }
        moved.iter().for_each(|name| start(&mut site, name));
        until_formed(&site).await;
    }
}

#[tokio::test]
async fn clients_refuse_addresses_of_two_clusters() {
    let mut site = Site::new();
    for name in ["a", "b"] {
        let api = site.renumber(name);
        site.configure(name, &[], "");
        site.start(name);
        site.until(&format!("leaseward --addr {api} machine get {name}")).await;
    }
    // A node that is very slow to respond is not compared.
    site.until(&format!("leaseward --addr {},{} lease ls 2>&1 | grep LW0614", site.api("a"), site.api("b"))).await;
    let both = format!("{},{}", site.peer("a"), site.peer("b"));
    let is_refused = async || Cluster::connect(&both).await.is_err_and(|error| error.code() == "LW0614");
    leaseward_tests::eventually("the library refuses", is_refused).await;

    site.configure("a", &["a", "b"], "bootstrap_expect = 3");
    site.fails("leaseward agent --check --config a.toml", "cluster.bootstrap_expect");
}
