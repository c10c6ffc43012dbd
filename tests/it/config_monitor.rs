//! How the monitor displays lagging and pinned members.

use std::fs;
use std::time::Duration;

use leaseward_tests::{Lab, Plan};
use reqwest::Method;
use serde_json::{Value, json};

/// Returns the API's status of the only member.
async fn member(lab: &Lab, set: &str) -> Option<Value> {
    lab.list_at(0, &format!("/v1/configs/{set}/members?consistency=linearizable")).await?.pop()
}

/// Returns the member's phase and version.
async fn phase_and_version(lab: &Lab, set: &str) -> Option<(String, u64)> {
    let member = member(lab, set).await?;
    Some((member["phase"].as_str()?.to_owned(), member["applied"].as_u64()?))
}

#[tokio::test]
async fn versions_and_pins_are_shown() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    watched_file_is_printed_once_for_each_version(&lab).await;
    pin_is_shown_with_its_author_and_reason(&lab).await;
}

async fn watched_file_is_printed_once_for_each_version(lab: &Lab) {
    let put = |set, text| lab.works(&["config", "put", set, "a", "--text", text]);
    put("app", "one;");
    let output_file = lab.dir().join("seen");
    let mut watching = tokio::process::Command::from(lab.command(&["config", "get", "app", "a", "-w"]));
    let _watching =
        watching.stdout(fs::File::create(&output_file).expect("a file")).kill_on_drop(true).spawn().expect("it starts");
    let printed = async |_: &Lab| fs::read_to_string(&output_file).ok();
    lab.until("it is printed", printed, "one;".into()).await;
    put("other", "no news of that file");
    put("app", "two;");
    lab.until("the next one is printed", printed, "one;two;".into()).await;
}

/// Needs two versions of `app`.
async fn pin_is_shown_with_its_author_and_reason(lab: &Lab) {
    lab.until("it has both", async |lab| phase_and_version(lab, "app").await, ("applied".into(), 2)).await;
    lab.works(&["config", "pin", "app", "--machine", "m1", "--version", "1", "-m", "holds the old licence"]);
    lab.until("it goes back", async |lab| phase_and_version(lab, "app").await, ("applied".into(), 1)).await;
    let pin = member(lab, "app").await.expect("it is there")["pin"].clone();
    assert_eq!((&pin["version"], &pin["machine"]), (&json!(1), &json!("m1")));
    let (_, monitor, _) = lab.run(&["config", "monitor", "app"]);
    assert!(monitor.contains("● applied") && monitor.contains("pinned at v1 by "), "{monitor}");
    assert!(monitor.contains(": holds the old licence"), "{monitor}");
    // Pin all members to their current files.
    lab.works(&["config", "unpin", "app", "--machine", "m1"]);
    lab.call(Method::POST, "/v1/configs/app/pin", Some(&json!({ "by": "ann" }))).await.expect("answered");
    lab.until("it is left alone", async |lab| Some(phase_and_version(lab, "app").await?.0), "disabled".into()).await;
    let (_, monitor, _) = lab.run(&["config", "monitor", "app"]);
    assert!(monitor.contains("pinned as is by ann"), "{monitor}");
}

#[tokio::test]
async fn hanging_check_is_shown_with_its_duration_and_times_out() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let gate = lab.dir().join("gate");
    let script = format!("test ! -e {{tree}}/slow || while test ! -e {}; do sleep 0.05; done", gate.display());
    let check = format!("check={{ command = [\"sh\", \"-c\", \"{script}\"], timeout = \"50m\" }}");
    lab.works(&["config", "policy", "app", &check]);
    lab.works(&["config", "put", "app", "slow", "--text", "x", "--no-wait"]);
    let running_step = async |lab: &Lab| Some(member(lab, "app").await?["running"]["what"].as_str()?.to_owned());
    lab.until("the running step is reported", running_step, "check".into()).await;
    let (_, monitor, _) = lab.run(&["config", "monitor", "app"]);
    assert!(monitor.contains("checking v1 for ") && monitor.contains("(timeout 50m): sh"), "{monitor}");
    let (_, explained, _) = lab.run(&["explain", "config/app"]);
    assert!(explained.contains("running the check of v1 for ") && explained.contains("timeout 50m"), "{explained}");
    // The watch shows progress although there is no event. A long poll for events would wait for half a minute.
    let output_file = lab.dir().join("seen");
    let mut watching = lab.command(&["config", "monitor", "app", "-w", "--timeout", "60s"]);
    let mut watching = watching.stdout(fs::File::create(&output_file).expect("a file")).spawn().expect("it starts");
    let times = |text: String| text.lines().filter(|line| line.contains("checking v1 for ")).count();
    let printed_enough = async {
        while times(fs::read_to_string(&output_file).unwrap_or_default()) < 3 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let printed_enough = tokio::time::timeout(Duration::from_secs(20), printed_enough).await;
    watching.kill().expect("it is there");
    watching.wait().expect("it ends");
    printed_enough.expect("the display is refreshed");
    fs::write(&gate, "").expect("written");
    lab.until("the member continues", async |lab| phase_and_version(lab, "app").await, ("applied".into(), 1)).await;
    assert_eq!(member(&lab, "app").await.expect("it is there")["running"], Value::Null);

    // A reload is shown too. Both hooks are killed at their timeout, which is reported. The previous version is
    // reloaded repeatedly: the last of those runs outlives its agent, and ends with the lab.
    let script = "while test -d $LEASEWARD_TARGET; do sleep 0.05; done";
    let reload = format!("reload={{ command = [\"sh\", \"-c\", \"{script}\"], timeout = \"4s\" }}");
    lab.works(&["config", "policy", "app", "check=", &reload]);
    lab.works(&["config", "put", "app", "slow", "--text", "y", "--no-wait"]);
    lab.until("the running step is reported", running_step, "reload".into()).await;
    lab.until("it is taken back", async |lab| phase_and_version(lab, "app").await, ("rejected".into(), 1)).await;
    let refused = member(&lab, "app").await.expect("it is there");
    assert!(refused["why"].as_str().is_some_and(|why| why.contains("timed out after 4000 ms")), "{refused}");
}

#[tokio::test]
async fn orphaned_check_is_killed_by_the_next_agent() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let (gate, begun) = (lab.dir().join("gate"), lab.dir().join("begun"));
    // A child of its own, which a signal to the shell alone would leave.
    let script = format!(
        "(while test ! -e {}; do sleep 0.05; done) & echo $! >>{}; wait # {{tree}}",
        gate.display(),
        begun.display()
    );
    let check = format!("check={{ command = [\"sh\", \"-c\", \"{script}\"], timeout = \"50m\" }}");
    lab.works(&["config", "policy", "app", &check]);
    lab.works(&["config", "put", "app", "a", "--text", "x", "--no-wait"]);
    let children = || fs::read_to_string(&begun).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();
    lab.until("it is being checked", async |_| Some(children().len()), 1).await;
    lab.kill_agent(0);
    let is_alive = |pid: &str| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    assert!(is_alive(&children()[0]), "no process outlived its agent, so the test proves nothing");
    lab.start_machine(0);
    lab.until("it is checked once more", async |_| Some(children().len()), 2).await;
    let alive = async |_: &Lab| Some(children().iter().filter(|pid| is_alive(pid)).count());
    lab.until("it is checked by one program", alive, 1).await;
    assert!(is_alive(&children()[1]), "the wrong one was ended");
    fs::write(&gate, "").expect("written");
    lab.until("the member continues", async |lab| phase_and_version(lab, "app").await, ("applied".into(), 1)).await;
}
