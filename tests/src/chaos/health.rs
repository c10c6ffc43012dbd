//! Checks that the cluster recovers after all faults are healed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::exits::AgentExits;
use super::servers::Stamper;
use crate::hosts::Hosts;

/// Waits for the recovery: all nodes vote and are connected, each server runs, and each member has the newest version
/// of the set. Returns what has not recovered by the timeout.
pub(super) async fn until_healthy(
    hosts: &mut Hosts,
    servers: Option<&[Stamper]>,
    set: Option<&str>,
    exits: &mut AgentExits,
    deadline: Instant,
) -> Vec<String> {
    loop {
        let problems = find_problems(hosts, servers, set);
        if problems.is_empty() || Instant::now() > deadline {
            return problems;
        }
        for host in 0..hosts.names().len() {
            exits.restart_exited(hosts, host);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

fn find_problems(hosts: &Hosts, servers: Option<&[Stamper]>, set: Option<&str>) -> Vec<String> {
    let mut problems = Vec::new();
    let count = hosts.names().len();
    match hosts.cluster() {
        None => problems.push("there is no leader".to_owned()),
        Some(cluster) => {
            let voters = cluster["voters"].as_array().into_iter().flatten();
            let up = voters.filter(|voter| voter["up"] == true).count();
            if up != count {
                problems.push(format!("{up} of {count} vote and are up"));
            }
            if cluster["machines"]["connected"].as_u64() != Some(count as u64) {
                problems.push(format!("{} of {count} machines are connected", cluster["machines"]["connected"]));
            }
        }
    }
    problems.extend(servers.into_iter().flatten().filter_map(|server| server.problem(hosts)));
    if let Some(set) = set {
        let members = hosts.get(&format!("/v1/configs/{set}/members"));
        let behind = |members: &serde_json::Value| {
            let head = &members["version"];
            let items = members["items"].as_array()?;
            let up_to_date = |member: &&serde_json::Value| member["phase"] == "applied" && member["applied"] == *head;
            let up_to_date = items.iter().filter(up_to_date).count();
            (up_to_date != count).then(|| format!("{up_to_date} of {count} members have v{head} of {set}"))
        };
        match members {
            // Nothing was ever published.
            None => problems.push(format!("no node reports the members of {set}")),
            Some(members) => problems.extend(behind(&members)),
        }
    }
    problems
}
