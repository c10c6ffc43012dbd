//! Recovery and restore of a secure cluster, with the slips of an operator in a hurry.

use leaseward_tests::site::Site;

use super::start_server;

#[tokio::test]
async fn old_voters_stand_down_after_a_recovery_and_can_join_again() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    site.works("leaseward kv put answer 42");
    site.fails("leaseward node recover n1", "LW0606");
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));

    // The majority returns during the wait. The command is paused, so that it cannot finish first.
    site.works("leaseward node recover n1 >said 2>&1 & echo $! >pid");
    site.until("grep 'waiting [0-9]' said; kill -STOP $(cat pid)").await;
    ["n2", "n3"].iter().for_each(|name| site.start(name));
    site.until("leaseward --addr unix:n2/agent.sock kv put late 1").await;
    site.works("kill -CONT $(cat pid)");
    site.until("grep 'has a leader' said").await;
    site.until("leaseward node recover n1 --wait 1h 2>&1 | grep 'has a leader'").await;
    site.start("n1");
    site.until("leaseward --addr unix:n1/agent.sock kv get late").await;
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));

    site.works("leaseward node recover n1; test -d n1/generation-0/wal");
    site.start("n1");
    site.until("leaseward kv get answer | grep -x 42").await;
    site.works("leaseward cert revoke n2");

    // The two old voters are a majority of their generation.
    ["n2", "n3"].iter().for_each(|name| site.start(name));
    site.until("test -e n2/superseded; test -e n3/superseded").await;
    site.until("leaseward status | grep 'n3 still runs with the data of an earlier generation'").await;

    // They stay out without the survivor, and after a restart.
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));
    site.fails("leaseward node recover n2", "LW0602");
    ["n2", "n3"].iter().for_each(|name| site.start(name));
    site.until("leaseward --addr unix:n2/agent.sock --timeout 2s kv put answer 43 2>&1 | grep LW0602").await;

    site.start("n1");
    site.until("leaseward kv get answer | grep -x 42").await;
    for name in ["n2", "n3"] {
        let token = site.works(&format!("leaseward token create {name} --join --replace"));
        let join = format!("leaseward join {} --config {name}.toml --token {token}", site.peer("n1"));
        site.fails(&join, "stop the agent first");
        site.kill(name);
        site.works(&format!("{join}; test -d {name}/generation-0/wal; {join}"));
        site.start(name);
    }
    site.until_three_vote("n1").await;
}

/// Returns three stopped voters, on which the cluster has been recovered by these commands.
async fn recovered_by(commands: &str) -> Site {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));
    site.works(commands);
    site
}

const RECOVER_TWO: &str = "leaseward node recover n1 & leaseward node recover n2; wait $!";

/// Waits until `n1` or `n2` has stood down, and the other commits. Returns their names in that order.
async fn loser_and_winner(site: &Site) -> (&'static str, &'static str) {
    site.until("test -e n1/superseded || test -e n2/superseded").await;
    let (loser, winner) = if site.path("n1/superseded").exists() { ("n1", "n2") } else { ("n2", "n1") };
    site.until(&format!("leaseward --addr unix:{loser}/agent.sock,unix:{winner}/agent.sock kv put answer 42")).await;
    site.fails(&format!("leaseward --addr unix:{loser}/agent.sock --timeout 2s kv put answer 43"), "another node");
    (loser, winner)
}

#[tokio::test]
async fn of_two_recovered_nodes_that_start_together_one_serves_and_the_other_can_join_it() {
    let mut site = recovered_by(RECOVER_TWO).await;
    ["n1", "n2"].iter().for_each(|name| site.start(name));
    let (loser, winner) = loser_and_winner(&site).await;
    let leaseward = format!("leaseward --addr unix:{winner}/agent.sock");
    site.until(&format!("{leaseward} status | grep 'machines 2 connected'")).await;

    site.kill(loser);
    for name in [loser, "n3"] {
        let token = site.works(&format!("{leaseward} token create {name} --join --replace"));
        site.works(&format!("leaseward join {} --config {name}.toml --token {token}", site.peer(winner)));
        site.start(name);
    }
    site.until_three_vote(winner).await;
}

#[tokio::test]
async fn of_two_recovered_nodes_that_started_apart_one_stands_down_when_they_meet() {
    let mut site = recovered_by(RECOVER_TWO).await;
    site.start("n1");
    site.until("leaseward --addr unix:n1/agent.sock kv put by n1; leaseward --addr unix:n1/agent.sock cert revoke n2")
        .await;
    site.works(&format!("kill -STOP {}", site.pid("n1")));
    site.start("n2");
    site.until("leaseward --addr unix:n2/agent.sock kv put by n2").await;
    site.works(&format!("kill -CONT {}", site.pid("n1")));
    loser_and_winner(&site).await;
}

#[tokio::test]
async fn second_restore_of_a_backup_is_refused_by_init_beside_the_first() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.works("leaseward backup create b.lwb");
    ["n1", "n2"].iter().for_each(|name| site.kill(name));
    site.works("for node in n1 n2; do leaseward backup restore b.lwb --to $node; done; ls *.restored-2");

    site.init("").await;
    let init = format!("leaseward init {}", site.flags("n2"));
    site.fails(&init, "another node already runs its cluster, as generation 1");
    site.works(&format!(
        "leaseward join {} --config n2.toml --token $(leaseward token create n2 --join --replace)",
        site.peer("n1")
    ));
    site.start("n2");
    site.until("leaseward node ls | grep '^n2 .* up'").await;
}

#[tokio::test]
async fn recovered_node_gives_way_to_a_majority_that_returned_before_its_start() {
    let mut site = recovered_by("leaseward node recover n1").await;
    ["n2", "n3"].iter().for_each(|name| site.start(name));
    site.until("leaseward --addr unix:n2/agent.sock kv put late 1").await;
    site.start("n1");
    assert_eq!(loser_and_winner(&site).await, ("n1", "n2"));
    site.works("test ! -e n2/superseded; test ! -e n3/superseded");

    site.kill("n1");
    let token = site.works("leaseward --addr unix:n2/agent.sock token create n1 --join --replace");
    site.works(&format!("leaseward join {} --config n1.toml --token {token}", site.peer("n2")));
    site.start("n1");
    site.until("leaseward --addr unix:n1/agent.sock kv get late").await;
}

#[tokio::test]
async fn restore_and_disk_replacement_work_in_place() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward token create app --role admin --to app.token");
    site.works("leaseward cert ca --to first-ca.pem; leaseward cert rotate-ca");
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    site.works("leaseward kv put answer 42; leaseward backup create b.lwb; leaseward kv put answer 43");
    site.works("mkdir -p n1/backups copy; touch n1/backups/kept n1/agent/kept n2/agent/kept; cp b.lwb copy");

    let restore = "leaseward backup restore b.lwb --to n1";
    site.fails(restore, "stop the agent first");
    site.stop("n1");
    site.fails(restore, "LW0409");
    ["n2", "n3"].iter().for_each(|name| site.kill(name));

    // The second restore finds the first one's generation without its marker.
    site.works(&format!("{restore}; test -d n1/generation-0/wal"));
    assert_eq!(site.works("leaseward backup restore copy/b.lwb --to n1 -o field=.generation"), "2");
    site.fails("leaseward agent --config n1.toml", "leaseward init");
    let joins = site.init("--machines 3").await;
    site.works("leaseward lease resume; echo damaged >n3/identity");
    for (name, join) in ["n2", "n3"].into_iter().zip(joins.lines()) {
        site.works(&format!("{join} --config {name}.toml"));
        site.start(name);
    }
    site.until_three_vote("n1").await;
    let client = format!("leaseward --addr {} --ca-file first-ca.pem --token-file app.token", site.api("n1"));
    assert_eq!(site.works(&format!("{client} kv get answer")), "42");

    // A disk is replaced with a token, and then with the certificate that the node has.
    for join_flags in ["--token $(leaseward token create n2 --join --replace)", "--replace"] {
        site.stop("n2");
        site.works(&format!("leaseward join {} --config n2.toml {join_flags}; test ! -e n2/wal", site.peer("n1")));
        site.start("n2");
        site.until_three_vote("n1").await;
    }
    site.works("ls n2/generation-2/wal n2/generation-2.2/wal n1/backups/kept n1/agent/kept n2/agent/kept");
}

#[tokio::test]
async fn member_takes_the_clusters_ttl_and_can_become_a_node() {
    let mut site = Site::new();
    site.init("").await;
    let (api, peer) = (site.renumber("m2"), site.peer("n1"));
    let join = format!("leaseward join {peer} --name m2 --data m2 --config m2.toml --no-start --token");
    let as_user = "HOME=$PWD/m2-home";
    site.works(&format!("{as_user} {join} $(leaseward token create m2 --join --role member)"));
    assert_eq!(site.works("grep lease_ttl m2.toml"), site.works("grep lease_ttl n1.toml"));
    site.start("m2");
    site.until("leaseward machine get m2").await;
    site.fails("leaseward node replace n1 --with m2 --yes", "set node.role");

    site.kill("m2");
    site.works("sed -i 's/\"member\"/\"voter\"/' m2.toml");
    let with_token = |flags| format!("{as_user} {join} $(leaseward token create m2 --join --replace {flags})");
    site.fails(&with_token(""), "is for a member, not a voter");
    site.until(&with_token("--role voter")).await;
    site.works(&format!("grep -F 'listen = \"0.0.0.0:7420\"' m2.toml; sed -i 's/0.0.0.0:7420/{api}/' m2.toml"));
    site.start("m2");
    site.until(&format!("{as_user} leaseward node ls | grep '^m2 .* up'")).await;
}

#[tokio::test]
async fn restored_leader_never_fences_its_own_host() {
    let mut site = Site::new();
    site.init("").await;
    let hook = serde_json::json!({ "command": ["/bin/touch", site.path("powered-off")] });
    let spec =
        serde_json::json!({ "command": ["/bin/sleep", "inf"], "requires_fence": "F0", "hooks": { "fence": hook } });
    site.works(&format!("leaseward api PUT /v1/servers/pay '{spec}'; leaseward wait server/pay=running"));
    site.works("leaseward backup create b.lwb; leaseward cert export-ca ca.pem --config n1.toml");
    site.works("leaseward server stop pay");
    site.kill("n1");

    site.works("rm -r n1; leaseward backup restore b.lwb --to n1");
    site.init("--ca-cert ca.pem").await;
    site.until("leaseward status >said || true; grep 'confirm-dead n1' said; ! grep 'claims the name' said").await;
    site.works("leaseward server resume pay; sleep 2; leaseward machine confirm-dead n1 --confirm n1");
    site.works("leaseward wait server/pay=running; test ! -e powered-off");
}

#[tokio::test]
async fn steps_printed_by_a_recovery_into_another_directory_work() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward config put app a --text one");
    site.kill("n1");

    let output = site.works("leaseward node recover n1 --to 'new one' 2>&1");
    site.works(output.lines().find_map(|line| line.strip_prefix("next: ")).expect(&output));
    site.start("n1");
    site.until("leaseward config put app a --text two >&2; grep -x two n1/agent/config/app/a").await;
}

#[tokio::test]
async fn init_needs_a_finished_restore_and_the_right_ca_and_keeps_the_members() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward cert export-ca stale.pem --config n1.toml; leaseward cert rotate-ca");
    site.join("m1", "member").await;
    site.works("leaseward cert export-ca ca.pem --config n1.toml");
    site.works("leaseward kv put answer 42; leaseward backup create b.lwb");
    site.kill("n1");
    let init = format!("leaseward init {}", site.flags("n1"));

    site.works("rm -r n1; leaseward backup restore b.lwb --to n1 --wait 10m >/dev/null 2>&1 & echo $! >pid");
    site.until("test -d n1/blobs").await;
    site.works("kill -KILL $(cat pid)");
    site.fails(&format!("{init} --ca-cert ca.pem"), "has not finished");
    site.fails("leaseward agent --config n1.toml", "LW0616");
    site.until("leaseward backup restore b.lwb --to n1").await;
    site.fails("leaseward backup restore b.lwb --to n1 --rehearse", "finished restore of generation 1");

    site.fails(&init, "no --ca-cert was given");
    site.fails(&format!("{init} --ca-cert stale.pem"), "may have been rotated out");
    site.works(&format!("{init} --ca-cert ca.pem 2>said; grep 'found restored generation 1' said"));
    site.fails(&format!("{init} --ca-cert stale.pem"), "does not use this CA");
    site.start("n1");
    site.until("leaseward kv get answer | grep -x 42").await;
    site.works("leaseward config put app a --text restored");
    site.until("grep restored m1/agent/config/app/a").await;
}

#[tokio::test]
async fn a_rehearsal_starts_no_server_and_leaves_the_live_cluster_alone() {
    let mut site = Site::new();
    site.init("").await;
    let instance = start_server(&site, "n1");
    let before = site.works(instance);
    site.works("leaseward kv put answer 42; leaseward backup create b.lwb");
    site.works("leaseward cert export-ca ca.pem --config n1.toml");

    let (flags, other_home) = (site.flags("copy"), "HOME=$PWD/elsewhere");
    site.works("leaseward backup restore b.lwb --to copy --rehearse; test -z \"$(find . -name '*.restored-*')\"");
    site.works(&format!("{other_home} leaseward init {flags} --ca-cert ca.pem"));
    site.start("copy");
    site.until(&format!("{other_home} leaseward kv get answer | grep -x 42")).await;
    site.works(&format!("{other_home} leaseward wait server/web=stopped; {other_home} leaseward kv put answer 43"));

    assert_eq!(site.works("leaseward kv get answer"), "42");
    assert_eq!(site.works(instance), before);
}
