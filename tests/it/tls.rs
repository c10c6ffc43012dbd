//! Secure clusters of real processes: setting up, removing and restoring machines.

mod backups;
mod certificates;
mod etcd;
pub(crate) mod migration;
mod recovery;
mod roles;
mod tokens;

use leaseward_tests::site::Site;

/// Starts the server `web` on a machine, and returns a script that prints what a restart would change.
fn start_server(site: &Site, machine: &str) -> &'static str {
    let spec = format!(
        "command = ['/bin/sleep', '600']\ncandidates = ['{machine}']\nrequires_fence = 'F0'\ngrace = '1h'\nenv.KEY = 'hunter2'"
    );
    std::fs::write(site.path("web.toml"), spec).expect("written");
    site.works("leaseward server apply -f web.toml; leaseward wait server/web=running");
    "leaseward server get web -o field=.pid; leaseward server get web -o field=.token"
}

#[tokio::test]
async fn init_and_join_build_a_closed_cluster_and_can_be_repeated() {
    let mut site = Site::new();
    let lines = site.init("--machines 3").await;
    let [line, second] = lines.lines().collect::<Vec<_>>()[..] else { panic!("expected two join lines: {lines}") };
    let [n1, n2, other] = ["n1", "n2", "other"].map(|name| site.flags(name));
    site.works("printf '# mine\n[machine]\ncapacity = 7\n' >n2.toml");
    site.fails(&format!("{line} --name n2 --data n2 --config n2.toml --listen {}", site.api("n1")), "cannot listen");
    site.fails(&format!("{}{} {n2}", &line[..line.len() - 64], "0".repeat(64)), "LW0420");
    site.fails(&format!("{} {n2}", &line[..line.len() - 5]), "LW0424");
    assert!(!site.path("n2").exists());
    site.works(&format!(
        "{} {n2}; grep mine n2.toml; grep capacity n2.toml",
        line.replace(&site.peer("n1"), &site.api("n1"))
    ));
    site.fails(&format!("{line} {other}"), "LW0423");
    site.start("n2");
    site.join("n3", "witness").await;
    site.join("m1", "member").await;
    site.until_three_vote("n2").await;
    site.works("leaseward node transfer-leader --to n2");
    let n4 = site.flags("n4");
    site.works(&format!("{second} {n4}"));
    site.start("n4");
    site.until("leaseward cert ls | grep '^n4 .* valid'").await;
    for running in ["n2", "m1"] {
        let token = format!("--token $(leaseward token create {running} --join --replace)");
        site.fails(
            &format!("leaseward join {} --name {running} --data x --config x.toml {token}", site.peer("n1")),
            "LW0608",
        );
    }

    let files = "cat n?.toml n?/tls/key.pem n?/tls/ca.pem .config/leaseward/*/*.token";
    let before = site.works(files);
    site.works(&format!("leaseward init {n1}; {line} {n2}"));
    site.fails("leaseward init --config n1.toml --name renamed", "LW0409");
    assert_eq!(site.works(files), before);

    assert_eq!(site.works("leaseward config put app a --text one >&2; cat m1/agent/config/app/a"), "one");
    assert_eq!(site.works("leaseward run --allow-unfenced --lease job --ttl 1m -- echo ran"), "ran");
    site.works(
        "leaseward --addr unix:n2/agent.sock --ca-file n2/tls/ca.pem run --allow-unfenced --lease job --ttl 1m -- true",
    );
    site.fails(&format!("leaseward lease ls --addr http://{}", site.api("n1")), "LW0426");
    site.fails(&format!("leaseward lease ls --addr {} --ca-file n1/tls/ca.pem", site.api("n1")), "LW0401");
    assert_eq!(leaseward::Cluster::connect(&site.peer("n1")).await.err().unwrap().code(), "LW0426");
    assert_eq!(
        site.works("stat -c %a n2/wal n2/blobs n2/tls/*key*.pem m1/tls/*key*.pem | xargs"),
        "700 700 600 600 600"
    );

    site.works("t=$(echo .config/*/*/admin.token); rm $t; leaseward --addr unix:n1/agent.sock token create new --role admin --to $t");
    assert_eq!(site.works(&format!("HOME=$PWD/elsewhere leaseward init {other} --machines 1")), "");
    site.fails("leaseward lease ls --ca-file other/tls/ca.pem", "LW0420");
    site.fails(
        &format!("leaseward join {} {other} --token $(leaseward token create t --join)", site.peer("n1")),
        "LW0614",
    );
}

#[tokio::test]
async fn a_lost_disk_is_replaced_and_removal_revokes() {
    let mut site = Site::new();
    site.init("").await;
    for (name, role) in [("n2", "voter"), ("n3", "voter"), ("m1", "member")] {
        site.join(name, role).await;
    }
    site.until_three_vote("n2").await;
    let (n1, n2) = (site.flags("n1"), site.peer("n2"));
    site.kill("n1");
    site.works("mv n1 lost; mkdir n1; cp -r lost/tls n1");
    site.fails("leaseward agent --config n1.toml", "LW0603");
    site.until("leaseward token create any --join >any; leaseward token create n1 --join --replace >swap").await;
    site.works("rm -r n1");
    site.fails("leaseward agent --config n1.toml", "LW0428");
    site.fails(&format!("leaseward init {n1}"), "second cluster");
    site.fails(&format!("leaseward join {n2} {n1} --token-file any"), "--replace");
    site.works(&format!("leaseward join {n2} {n1} --token-file swap"));
    site.start("n1");
    site.until_three_vote("n1").await;

    site.kill("m1");
    site.until("leaseward machine rm m1").await;
    site.start("m1");
    site.until("grep LW0425 log/m1").await;
    site.fails("leaseward cert revoke n3", "node rm");
    site.works("leaseward node rm n3; leaseward cert ls | grep '^n3 .* revoked'");
    site.until("grep 'no longer a cluster member' log/n3").await;
}
