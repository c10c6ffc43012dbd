//! Checks that the cluster recovers after all faults are healed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::ends::Ends;
use super::servers::Stamper;
use crate::hosts::Hosts;

/// Waits for the recovery: all nodes vote and are connected, each server runs, and each member has the newest version
/// of the set. Returns what has not recovered by the timeout.
pub(super) async fn until_well(
    hosts: &mut Hosts,
    servers: Option<&[Stamper]>,
    set: Option<&str>,
    ends: &mut Ends,
    deadline: Instant,
) -> Vec<String> {
    loop {
        let sick = sick(hosts, servers, set);
        if sick.is_empty() || Instant::now() > deadline {
            return sick;
        }
        for host in 0..hosts.names().len() {
            ends.start_again(hosts, host);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

fn sick(hosts: &Hosts, servers: Option<&[Stamper]>, set: Option<&str>) -> Vec<String> {
    let mut sick = Vec::new();
    let count = hosts.names().len();
    match hosts.cluster() {
        None => sick.push("there is no leader".to_owned()),
        Some(cluster) => {
            let voters = cluster["voters"].as_array().into_iter().flatten();
            let up = voters.filter(|voter| voter["up"] == true).count();
            if up != count {
                sick.push(format!("{up} of {count} vote and are up"));
            }
            if cluster["machines"]["connected"].as_u64() != Some(count as u64) {
                sick.push(format!("{} of {count} machines are connected", cluster["machines"]["connected"]));
            }
        }
    }
    sick.extend(servers.into_iter().flatten().filter_map(|server| server.is_sick(hosts)));
    if let Some(set) = set {
        let members = hosts.get(&format!("/v1/configs/{set}/members"));
        let behind = |members: &serde_json::Value| {
            let head = &members["version"];
            let items = members["items"].as_array()?;
            let well = |member: &&serde_json::Value| member["phase"] == "applied" && member["applied"] == *head;
            let well = items.iter().filter(well).count();
            (well != count).then(|| format!("{well} of {count} members have v{head} of {set}"))
        };
        match members {
            // Nothing was ever published.
            None => sick.push(format!("no node reports the members of {set}")),
            Some(members) => sick.extend(behind(&members)),
        }
    }
    sick
}
