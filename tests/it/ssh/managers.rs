//! SSH management with a cut link, two managers for one machine, and a manager that has lost its state.

use std::time::Duration;

use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, eventually};

use super::host::{Host, TTL_MS};
use super::{GRACE_AND_START, LONG_TTL_MS, MS, NEEDS_PROOF, Scenario};

#[tokio::test]
async fn second_manager_takes_over_from_the_first() {
    let Some(mut scenario) = Scenario::with_long_ttl().await else { return };
    scenario.apply(&[], "");
    let before = scenario.runs_on("far").await;
    let instance = scenario.instance_after(0).await;
    scenario.host.manage_as("second", &scenario.lab, "");
    eventually("the second finds it in use", async || scenario.host.log_of("second").contains("LW0319")).await;
    scenario.until_runs_past(&instance, boot_ns() + TTL_MS * MS).await;
    assert_eq!(scenario.host.log_of("near").matches("connected by ssh").count(), 1, "the first was disturbed");

    // The first one's host dies: the second is in time.
    scenario.host.kill_manager();
    scenario.until_runs_past(&instance, boot_ns() + LONG_TTL_MS * MS).await;
    let now = scenario.runs_on("far").await;
    assert_eq!((&now["pid"], &now["token"]), (&before["pid"], &before["token"]));
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn server_behind_a_cut_link_is_dead_before_it_fails_over() {
        let Some(host) = Host::start_with_link().await else { return };
        let Some(scenario) = Scenario::with_remote_agent_on(host, TTL_MS).await else { return };
        scenario.apply(&["--ignore-term", "--daemon"], "");
        scenario.runs_on("far").await;
        let old = scenario.instance_after(0).await;
        let cut = boot_ns();
        scenario.host.set_cable(false);
        let new = scenario.instance_after(old.token).await;
        let took = Duration::from_nanos(new.first - cut);
        println!("cable cut: back after {took:?}");
        assert!(took < Duration::from_millis(TTL_MS) + GRACE_AND_START, "back only after {took:?}");
        scenario.runs_on("m1").await;
        let instances = scenario.stamps.exclusive();
        assert!(instances[0].last < cut + TTL_MS * MS, "it outlived its deadline: {instances:?}, cut at {cut}");
        assert!(instances[0].last > cut + TTL_MS / 3 * MS, "it ended early: {instances:?}, cut at {cut}");
        assert_eq!(instances[0].processes, 2, "its daemon never stamped: {instances:?}");

        // Plugged in again, it is reached and starts nothing by itself.
        scenario.host.set_cable(true);
        scenario.connected(2).await;
        scenario.until_runs_past(&new, boot_ns() + TTL_MS * MS).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that came back moved something");
    }

    #[tokio::test]
    async fn two_managers_with_a_control_script_start_no_second_instance() {
        let Some(mut scenario) = Scenario::with_control_script().await else { return };
        scenario.apply(&[], NEEDS_PROOF);
        let before = scenario.runs_on("far").await;
        let instance = scenario.instance_after(0).await;
        scenario.manage_by_script_as("second");
        eventually("the second waits", async || scenario.host.log_of("second").contains("managing by control script"))
            .await;
        scenario.until_runs_past(&instance, boot_ns() + 2 * TTL_MS * MS).await;
        assert_eq!(scenario.runs_on("far").await["token"], before["token"]);
        assert_eq!(scenario.stamps.exclusive().len(), 1, "the second did something");

        // The second knows nothing of what the first one started, and has to find out before it starts anything.
        scenario.host.kill_manager();
        scenario.instance_after(instance.token).await;
        let running = async |lab: &Lab| {
            let server: serde_json::Value = lab.get("/v1/servers/pay").await?;
            (server["phase"] == "running").then_some(())
        };
        scenario.lab.until_some("it runs", running).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2);
    }

    #[tokio::test]
    async fn manager_with_shared_state_takes_over_when_the_other_exits() {
        let Some(mut scenario) = Scenario::with_control_script().await else { return };
        scenario.apply(&[], NEEDS_PROOF);
        scenario.runs_on("far").await;
        let instance = scenario.instance_after(0).await;
        std::os::unix::fs::symlink(scenario.host.path("near"), scenario.host.path("second")).expect("linked");
        scenario.manage_by_script_as("second");
        eventually("the second manager logs it", async || {
            scenario.host.log_of("second").contains("cannot manage the machine")
        })
        .await;
        scenario.host.kill_manager();
        let killed = boot_ns();
        scenario.until_runs_past(&instance, killed + LONG_TTL_MS * MS).await;
        scenario.runs_on("far").await;
        assert_eq!(scenario.stamps.exclusive().len(), 1, "it knew what ran, and left it");
    }

    #[tokio::test]
    async fn manager_without_its_state_starts_no_second_instance() {
        leaseward_test_support::only_in_slow_suite!();
        for lost in ["near/far/may-live.json", "near/far"] {
            let Some(mut scenario) = Scenario::with_control_script().await else { return };
            scenario.apply(&["--ignore-term"], NEEDS_PROOF);
            scenario.runs_on("far").await;
            let old = scenario.instance_after(0).await;
            scenario.host.kill_manager();
            let path = scenario.host.path(lost);
            let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            removed.expect("it was there");
            scenario.until_runs_past(&old, boot_ns()).await;

            // It relies on the script: an instance that runs there is stopped before another is started.
            scenario.manage_by_script();
            let restarted = async |_: &Lab| scenario.stamps.newest().filter(|instance| instance.first > old.first);
            let new = scenario.lab.until_some("another instance runs", restarted).await;
            scenario.until_runs_past(&new, new.first + TTL_MS * MS).await;
            let instances = scenario.stamps.exclusive();
            assert_eq!(instances.len(), 2, "{lost}: {instances:?}");
            println!("{lost} lost: started again after {} ms", (new.first - instances[0].last) / MS);
        }
    }
}
