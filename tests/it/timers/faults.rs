//! Timers' commands while workers, leaders and clocks fail.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward::Cluster;
use leaseward::timer::{HistoryEntry, Occurrence, Outcome};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::server::Exit;
use leaseward_test_support::left_out;
use leaseward_tests::chaos::missing;
use leaseward_tests::hosts::{Hosts, Setup};
use leaseward_tests::stamps::Stamps;
use leaseward_tests::{Lab, Plan, eventually, victim};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::backends::on_both_backends;

fn define(lab: &Lab, name: &str, spec: &Value) {
    lab.works(&["api", "PUT", &format!("/v1/timers/{name}"), &spec.to_string()]);
}

async fn history(lab: &Lab, name: &str) -> Vec<HistoryEntry> {
    lab.until_some("the history", async |lab| Cluster::with_client(lab.client()).timer(name).history().await.ok()).await
}

/// Waits for a run that was due after `time`. Returns the due seconds of the successful runs.
async fn completed_after(lab: &Lab, name: &str, time: u64) -> Vec<u64> {
    let second = |entry| match entry {
        HistoryEntry::Attempt { attempt, result, .. } => match (attempt.occurrence, result.outcome) {
            (Occurrence::Scheduled(due), Outcome::Succeeded) => Some(due.0 / 1_000),
            _ => None,
        },
        HistoryEntry::Skipped(_) => None,
    };
    let poll = async |lab: &Lab| {
        let seconds: Vec<_> = history(lab, name).await.into_iter().filter_map(second).collect();
        (*seconds.last()? > time / 1_000).then_some(seconds)
    };
    lab.until_some("a later run succeeds", poll).await
}

#[tokio::test]
async fn run_of_a_frozen_dead_or_stopped_worker_is_repeated_without_overlap() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 4, ..Plan::default() }).await;
    let stamps = Stamps::at(&lab.dir().join("stamps"));
    define(
        &lab,
        "job",
        &json!({ "cron": "0 0 29 2 *", "retries": 9, "command": [victim(), "stamp", stamps.path(), "--ignore-term"] }),
    );
    lab.works(&["timer", "run", "job", "--no-wait"]);
    let (mut last, mut ids) = (0, BTreeSet::new());
    for fault in 0..4 {
        let poll = async |lab: &Lab| {
            let running = lab.get::<Value>("/v1/timers/job").await?["running"].take();
            let token = running["token"].as_str()?.parse().ok().filter(|token| *token > last)?;
            (stamps.newest()?.token == token).then_some((token, running))
        };
        let (token, running) = lab.until_some("the next attempt executes", poll).await;
        let machine = running["worker"].as_str().expect("a name")[1..].parse::<usize>().expect("a number") - 1;
        last = token;
        ids.insert(running["run_id"].to_string());
        match fault {
            0 => lab.signal_agent(machine, Signal::STOP),
            1 => lab.kill_agent(machine),
            _ => lab.stop_agent(machine).await,
        }
    }
    assert_eq!((ids.len(), stamps.overlaps()), (1, 0));
    assert!(lab.works(&["timer", "history", "job"]).contains("lost"));
}

on_both_backends!(leader_change_at_the_due_time_and_an_outage_lose_no_run);
async fn leader_change_at_the_due_time_and_an_outage_lose_no_run(base: Plan) {
    let mut lab = Lab::start(Plan { machines: 2, ..base }).await;
    for policy in ["run-all", "run-once"] {
        define(&lab, policy, &json!({ "every": "1s", "misfire": policy, "command": ["true"] }));
        completed_after(&lab, policy, 0).await;
    }
    for offset in [995, 1_003] {
        let leader = lab.leader().await;
        sleep(Duration::from_millis((offset + 1_000 - wall_millis() % 1_000) % 1_000)).await;
        lab.kill_voter(leader);
        completed_after(&lab, "run-all", wall_millis()).await;
        lab.start_voter(leader);
    }
    (0..lab.voter_count()).for_each(|voter| lab.kill_voter(voter));
    let missed = wall_millis() / 1_000 + 1;
    eventually("the outage exceeds the TTL", async || wall_millis() / 1_000 >= missed + lab.ttl().as_secs()).await;
    (0..lab.voter_count()).for_each(|voter| lab.start_voter(voter));

    let all = completed_after(&lab, "run-all", wall_millis()).await;
    assert!(all.contains(&missed) && all.windows(2).all(|pair| pair[1] == pair[0] + 1), "{all:?}");
    assert!(!completed_after(&lab, "run-once", missed * 1_000).await.contains(&missed));
    let covers =
        |entry: &_| matches!(entry, HistoryEntry::Skipped(it) if (it.first.0..=it.last.0).contains(&(missed * 1_000)));
    assert!(history(&lab, "run-once").await.iter().any(covers));
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn attempts_survive_a_restart_and_a_crash_of_their_agent() {
        let mut lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
        let dir = lab.dir().to_owned();
        let script =
            "echo start $0; echo $0 >>starts; until test -e $0.end; do sleep 0.02; done; echo end; : >$0.done; exit $1";
        for (name, code) in [("long", "0"), ("short", "3")] {
            let command = ["sh", "-c", script, name, code];
            define(&lab, name, &json!({ "cron": "0 0 29 2 *", "cwd": dir, "command": command }));
            lab.works(&["timer", "run", name, "--no-wait"]);
        }
        let starts = || std::fs::read_to_string(dir.join("starts")).unwrap_or_default().lines().count();
        let end = async |name: &str| {
            std::fs::write(dir.join(name).with_extension("end"), "").expect("written");
            eventually("the job ends", async || dir.join(name).with_extension("done").exists()).await;
        };
        let result = async |lab: &Lab, name| match lab
            .until_some("a result", async |lab| history(lab, name).await.pop())
            .await
        {
            HistoryEntry::Attempt { result, .. } => (result.outcome, result.exit, result.output),
            skipped => panic!("{skipped:?}"),
        };
        eventually("both execute", async || starts() == 2).await;

        lab.stop_agent(0).await;
        end("short").await;
        lab.start_machine(0);
        assert_eq!(result(&lab, "short").await, (Outcome::Failed, Some(Exit::Code(3)), "start short\nend\n".into()));

        // The job outlives every deadline that the earlier agents gave it.
        lab.kill_agent(0);
        lab.start_machine(0);
        sleep(lab.ttl()).await;
        end("long").await;
        assert_eq!(result(&lab, "long").await, (Outcome::Succeeded, Some(Exit::Code(0)), "start long\nend\n".into()));
        assert_eq!(starts(), 2);
        let files = || std::fs::read_dir(dir.join("run/m1/timers")).expect("a directory").count();
        eventually("only the current session has records", async || files() == 1).await;
    }

    #[tokio::test]
    async fn leader_with_a_wrong_clock_starts_no_run() {
        if let Some(missing) = missing() {
            return left_out!("needs {missing}");
        }
        let Some(mut hosts) = Hosts::set_up(Setup { wall_clocks: true, ..Setup::default() }).await else { return };
        hosts.lead(0).await;
        hosts.must(&["api", "PUT", "/v1/timers/job", r#"{"every": "1s", "command": ["true"]}"#]);
        let last = |hosts: &Hosts| {
            let timer: leaseward_http::model::Timer = serde_json::from_value(hosts.get("/v1/timers/job")?).ok()?;
            Some(timer.last?.due?.unix_millis() as u64)
        };
        hosts.until_some("a run", async |hosts| last(hosts)).await;
        hosts.wall_clock(0).set(1_800, 0);
        let is_logged = async |hosts: &Hosts| {
            hosts.lead(0).await;
            let mut logs = std::fs::read_dir(hosts.dir().join("log")).expect("the logs").flatten();
            logs.any(|log| std::fs::read_to_string(log.path()).is_ok_and(|text| text.contains("timers are on hold")))
        };
        hosts.until("the leader notices", is_logged).await;
        hosts.lead(1).await;
        let now = wall_millis();
        let due = hosts.until_some("runs continue", async |hosts| last(hosts).filter(|due| *due > now)).await;
        assert!(due <= wall_millis());
    }
}
