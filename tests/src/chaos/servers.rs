//! Servers that write timestamps while they execute, using one file and one clock for all hosts.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::history::{History, Record, op};
use crate::hosts::Hosts;
use crate::stamps::{Stamps, boot_ns};
use crate::victim;

/// The servers.
pub(super) const NAMES: [&str; 2] = ["pay-0", "pay-1"];

/// A server that executes stamps more often, on any machine that does anything.
const STAMPS_WITHIN: Duration = Duration::from_secs(2);

/// A server or a service that writes timestamps. Its instances must not overlap.
pub(super) struct Stamper {
    pub(super) name: String,
    /// Its collection in the API.
    pub(super) collection: &'static str,
    /// Its phase while it executes.
    pub(super) phase: &'static str,
    pub(super) stamps: Stamps,
}

/// Defines the servers; they may run on every host.
pub(super) fn define(hosts: &Hosts) -> Vec<Stamper> {
    let define_server = |i: usize| {
        let name = NAMES[i].to_owned();
        let stamps = Stamps::at(&hosts.dir().join(format!("stamps-{i}")));
        let command =
            [victim().to_str().expect("text"), "stamp", stamps.path().to_str().expect("text"), "--ignore-term"]
                .map(str::to_owned);
        let mut candidates = hosts.names().to_vec();
        candidates.rotate_left(i);
        // Shims are killed on purpose: that must not make it a failed server.
        let text = format!(
            "command = {command:?}\nstop_grace = \"500ms\"\ncandidates = {candidates:?}\n\
             [restart]\nin_place = 1000\ncluster = 10000\nbackoff = [\"0s\"]\n"
        );
        let file = hosts.dir().join(format!("{name}.toml"));
        fs::write(&file, text).expect("the file is written");
        hosts.must(&["server", "apply", "-f", file.to_str().expect("text")]);
        Stamper { name, collection: "servers", phase: "running", stamps }
    };
    (0..NAMES.len()).map(define_server).collect()
}

impl Stamper {
    /// Returns why it does not run, if so.
    pub(super) fn problem(&self, hosts: &Hosts) -> Option<String> {
        let Some(status) = hosts.get(&format!("/v1/{}/{}", self.collection, self.name)) else {
            return Some(format!("no node reports on {}", self.name));
        };
        if status["phase"] != self.phase {
            return Some(format!("{} is {}", self.name, status["phase"]));
        }
        // It runs if it stamps now, under the token that the cluster knows.
        let token = crate::history::number(&status["token"]).unwrap_or(0);
        let stamps_now = self.stamps.age().is_some_and(|age| age < STAMPS_WITHIN);
        let stamps = self.stamps.tail().is_some_and(|(stamped_token, _)| stamped_token == token);
        (!stamps || !stamps_now).then(|| format!("{} should execute under token {token}, and does not", self.name))
    }
}

/// Records each instance from the timestamps in the history, where overlaps are checked.
pub(super) fn record_instances(name: &str, stamps: &Stamps, history: &History) {
    for instance in stamps.instances() {
        let record = Record::begin(op::INSTANCE, instance.first as u32, name, name, instance.first);
        let (token, machine) = (instance.token.to_string(), instance.machine.to_string());
        let output = json!({ "token": token, "machine": machine, "written": boot_ns() });
        history.add(record.done(instance.last, output));
    }
}
