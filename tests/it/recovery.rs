//! Recovery from a long outage of one voter in three, and from the permanent loss of two.

use std::fs;

use leaseward_tests::{Lab, Plan, eventually};
use serde_json::Value;
use tokio::time::{Duration, Instant};

fn acquire(lab: &Lab, name: &str) -> u64 {
    lab.works(&["lease", "acquire", name, "--ttl", "10m", "-o", "field=.token"]).trim().parse().expect("a token")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_voters_work_after_a_long_absence_of_one() {
    let mut lab = Lab::start(Plan::default()).await;
    lab.works(&["policy", "set", "voter_silence=1s"]);
    let leader = lab.leader().await;
    let absent = (leader + 1) % 3;
    lab.kill_voter(absent);
    let since = Instant::now();
    eventually("the absent voter counts as lost", async || {
        let status = lab.status().await.expect("a status");
        assert_eq!(status["voters"].as_array().map(Vec::len), Some(3), "{status}");
        since.elapsed() > Duration::from_secs(3)
    })
    .await;
    lab.kill_voter(leader);
    lab.start_voter(absent);
    assert_ne!(lab.leader().await, leader);
    acquire(&lab, "job");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_of_a_lost_majority_gives_a_backup_and_a_new_generation() {
    let mut lab = Lab::start(Plan { machines: 1, ..Plan::default() }).await;
    let dir = lab.dir().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    fs::create_dir(path("tree")).expect("created");
    for text in ["one", "two"] {
        fs::write(path("tree/file"), text).expect("written");
        lab.works(&["config", "publish", "app", "--from", &path("tree")]);
    }
    let token = acquire(&lab, "job");
    lab.until_some("n2 has the lease", async |lab| lab.get_at(1, "/v1/leases/job").await).await;
    lab.kill_voter(0);
    lab.kill_voter(2);
    let back_up = |lab: &Lab| {
        let stdout =
            lab.works(&["backup", "create", &path("left.lwb"), "--force", "--consistency", "stale", "-o", "json"]);
        let backup: Value = serde_json::from_str(&stdout).expect("JSON");
        assert!(backup["leases_held"] == 1 && backup["versions"] == 2, "{backup}");
    };
    back_up(&lab);
    let (_, _, stderr) = lab.run(&["backup", "create", &path("none.lwb")]);
    assert!(stderr.contains("LW0501") && stderr.contains("node recover"), "{stderr}");

    // After a restart without peers it applies nothing, and its stored state may be old or gone.
    lab.kill_voter(1);
    fs::remove_dir_all(path("n2/state")).expect("removed");
    lab.start_voter(1);
    lab.until_some("n2 responds", async |lab| lab.get_at(1, "/v1/cluster?consistency=stale").await).await;
    back_up(&lab);

    let recover = |lab: &Lab, from: &str, to: &str| {
        lab.run(&["node", "recover", &path(from), "--to", &path(to), "-o", "field=.generation"])
    };
    assert!(recover(&lab, "n2", "new").2.contains("LW0606"), "it still runs");
    lab.kill_voter(1);
    assert!(recover(&lab, "m1", "new").2.contains("LW0404"), "a member has no log");
    assert!(recover(&lab, "n2", "n2").2.contains("LW0616"), "nothing is overwritten");
    for (to, expected) in [("unused", "1"), ("new", "2")] {
        let began = Instant::now();
        let (_, generation, notes) = recover(&lab, "n2", to);
        assert_eq!(generation.trim(), expected, "{notes}");
        assert!(began.elapsed() >= lab.ttl() + Duration::from_secs(2), "it did not wait for the old servers");
        assert!(notes.contains("may be lost") && notes.contains("n1, n3"), "{notes}");
    }
    fs::rename(path("n2"), path("old")).expect("renamed");
    fs::rename(path("new"), path("n2")).expect("renamed");
    lab.start_voter(1);
    lab.leader().await;
    assert_eq!(lab.works(&["lease", "get", "job", "-o", "field=.state"]).trim(), "delayed");
    assert!(lab.run(&["lease", "acquire", "other"]).2.contains("LW0205"));
    lab.works(&["lease", "resume"]);
    assert!(acquire(&lab, "job") > token + (1 << 40));
    lab.works(&["config", "rollback", "app", "--to", "1", "--no-wait"]);
    let live = lab.set_dir(0, "app").join("file");
    eventually("the member follows the new generation", async || fs::read(&live).is_ok_and(|text| text == b"one"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_pauses_a_server_that_only_its_hook_can_fence() {
    let mut lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let hooks = serde_json::json!({ "fence": { "command": ["/bin/true"] } });
    for (name, hooks) in [("hooked", hooks), ("timed", serde_json::json!({}))] {
        let spec = serde_json::json!({ "command": ["true"], "hooks": hooks });
        lab.works(&["api", "PUT", &format!("/v1/servers/{name}"), &spec.to_string()]);
    }
    let [backup, data] = ["backup.lwb", "n1"].map(|name| lab.dir().join(name).display().to_string());
    lab.works(&["backup", "create", &backup]);
    lab.kill_voter(0);
    fs::remove_dir_all(&data).expect("removed");
    lab.works(&["backup", "restore", &backup, "--to", &data]);
    lab.start_voter(0);
    lab.leader().await;
    let is_paused = |name| lab.works(&["server", "get", name, "-o", "json"]).contains("lost commits");
    assert!(is_paused("hooked") && !is_paused("timed"));
}
