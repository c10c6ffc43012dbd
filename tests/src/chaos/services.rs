//! A service that writes timestamps while it is active, and a client that keeps moving it between the servers.

use std::fs;
use std::time::Duration;

use reqwest::Method;
use tokio::time::sleep;

use super::ClientContext;
use super::servers::{NAMES, Stamper};
use crate::hosts::Hosts;
use crate::stamps::Stamps;
use crate::victim;

/// Long enough for a move to finish, and short enough for faults to hit some in progress.
const MOVE_EVERY: Duration = Duration::from_millis(1_500);

/// Defines the service. Its hosts must be running.
pub(super) fn define(hosts: &Hosts) -> Stamper {
    let stamps = Stamps::at(&hosts.dir().join("stamps-queue"));
    // One lock per activation, so that the lock itself prevents no overlap. It lets `deactivate` wait for the exit.
    let lock = format!("{:?}-$LEASEWARD_TOKEN", hosts.dir().join("queue"));
    let activate = format!("exec 9>{lock}; flock 9; echo $$ >&9; {:?} stamp {:?} &", victim(), stamps.path());
    let deactivate = format!("sleep 0.2; flock -n {lock} true || kill -KILL -$(cat {lock}); flock {lock} true");
    let text = format!(
        "candidates = {NAMES:?}\nactivate = ['sh', '-c', '{activate}']\ndeactivate = ['sh', '-c', '{deactivate}']\n\
         deactivate_timeout = '5s'\ncheck.command = ['sh', '-c', '! flock -n {lock} true']\n"
    );
    let file = hosts.dir().join("queue.toml");
    fs::write(&file, text).expect("the file is written");
    hosts.must(&["service", "apply", "-f", file.to_str().expect("text")]);
    Stamper { name: "queue".to_owned(), collection: "services", phase: "active", stamps }
}

/// Requests moves until the run ends. Many are refused during faults; only the timestamps are checked.
pub(super) async fn keep_moving(context: ClientContext) {
    let mut api = context.api(0);
    for to in NAMES.iter().cycle().take_while(|_| !context.should_stop()) {
        api.call(Method::POST, &format!("/v1/services/queue/move?to={to}"), None, None).await;
        sleep(MOVE_EVERY).await;
    }
}
