//! Server logs can be requested from any node, but only the agent on the machine that ran the server can supply them.

use std::fs;
use std::process::Output;

use leaseward_tests::{Lab, Plan};
use serde_json::Value;

use crate::scenario::Scenario;

const COMMAND: &str = "command = [\"sh\", \"-c\", \"for i in 1 2 3 4; do echo line $i of $LEASEWARD_MACHINE; done; \
                       exec sleep 100000\"]\n";

/// Requests the logs from one voter.
fn logs(lab: &Lab, voter: usize, more: &[&str]) -> Output {
    let address = lab.api(voter).to_string();
    lab.cli(&[&["--addr", &address, "server", "logs", "talker"], more].concat())
}

fn stdout_and_stderr(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

async fn machine(lab: &Lab) -> Option<String> {
    let server: Value = lab.get("/v1/servers/talker").await?;
    (server["phase"] == "running").then(|| server["machine"].as_str().expect("a name").to_owned())
}

#[tokio::test]
async fn server_logs_are_available_through_any_node() {
    let Some(mut scenario) = Scenario::planned(Plan::default()).await else { return };
    let file = scenario.path("talker.toml");
    fs::write(&file, format!("candidates = [\"m2\", \"m3\", \"m1\"]\n{COMMAND}")).expect("written");
    let applied = scenario.lab.cli(&["server", "apply", "-f", file.to_str().expect("text")]);
    assert!(applied.status.success(), "{}", stdout_and_stderr(&applied).1);
    assert_eq!(machine(&scenario.lab).await.as_deref(), Some("m2"));
    for voter in 0..3 {
        assert_eq!(
            stdout_and_stderr(&logs(&scenario.lab, voter, &["--lines", "2"])).0,
            "line 3 of m2\nline 4 of m2\n",
            "n{}",
            voter + 1
        );
    }
    let (stdout, stderr) = stdout_and_stderr(&logs(&scenario.lab, 0, &["--machine", "m1"]));
    assert!(stdout.is_empty() && stderr.contains("LW0404") && stderr.contains("has no logs on m1"), "{stderr}");
    let (stdout, stderr) = stdout_and_stderr(&logs(&scenario.lab, 0, &["--machine", "m9"]));
    assert!(stdout.is_empty() && stderr.contains("LW0404") && stderr.contains("machine/m9"), "{stderr}");

    // The node that its agent used is gone, so the agent uses another.
    let dead = scenario.lab.preferred_voters(1)[0];
    scenario.lab.kill_voter(dead);
    scenario.lab.leader().await;
    let live_voter = (dead + 1) % 3;
    assert_eq!(stdout_and_stderr(&logs(&scenario.lab, live_voter, &["--lines", "1"])).0, "line 4 of m2\n");
    scenario.lab.start_voter(dead);

    // The machine dies. The cluster notices only after a while.
    scenario.lab.kill_machine(1);
    let refusal = logs(&scenario.lab, live_voter, &["--machine", "m2"]);
    let (stdout, stderr) = stdout_and_stderr(&refusal);
    println!("{stderr}");
    assert!(stdout.is_empty() && !refusal.status.success(), "{stderr}");
    assert!(stderr.contains("LW0346") && stderr.contains("cannot read the logs of talker from m2"), "{stderr}");
    let has_moved = async |lab: &Lab| machine(lab).await.filter(|machine| machine != "m2");
    assert_eq!(scenario.lab.until_some("it runs elsewhere", has_moved).await, "m3");
    let (stdout, stderr) = stdout_and_stderr(&logs(&scenario.lab, live_voter, &["--machine", "m2"]));
    assert!(stdout.is_empty() && stderr.contains("LW0346") && stderr.contains("not connected"), "{stderr}");
    assert_eq!(stdout_and_stderr(&logs(&scenario.lab, live_voter, &["--lines", "1"])).0, "line 4 of m3\n");

    // The server is stopped, and its logs remain.
    assert_eq!(scenario.operate(&["server", "stop", "talker"]), 0);
    assert_eq!(stdout_and_stderr(&logs(&scenario.lab, live_voter, &["--lines", "1"])).0, "line 4 of m3\n");
    scenario.lab.start_machine(1);
    let reconnected = async |lab: &Lab| {
        (stdout_and_stderr(&logs(lab, live_voter, &["--machine", "m2", "--lines", "1"])).0 == "line 4 of m2\n")
            .then_some(())
    };
    scenario.lab.until_some("m2 returns the server's logs", reconnected).await;
}
