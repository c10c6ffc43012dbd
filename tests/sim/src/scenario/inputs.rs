//! Scenarios for template inputs. A follower sends each poll to another voter.
//!
//! Its values must never go back, must arrive promptly while there is no fault, and must match the leader's in the end.

use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::postgres::DatabaseModel;
use leaseward_raft::rules::Rule;
use leaseward_state::command::PublishSet;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, InputReads, InputsPoll, SetExtension, TemplateInputs};
use leaseward_state::kv::KvCommand;
use leaseward_state::poll::Respond;
use leaseward_state::{Command, Revision};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Scenario, machines};
use crate::checker::Checker;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::host::Host;
use crate::mutant::Mutant;
use crate::voter::Backend;
use crate::workload::keys::put;
use crate::workload::name;
use crate::world::address;

pub(super) const RAFT: Scenario = Scenario { name: "inputs", setup, script, detects: &[Mutant::Lease(Rule::View)] };

pub(super) const DATABASE: Scenario = Scenario {
    name: "inputs-database",
    setup: || Setup { backend: Backend::Database(DatabaseModel::default()), ..setup() },
    script,
    detects: &[],
};

const STEP_TIMEOUT: WorldTime = 30 * SECOND;

/// Well below the time after which a voter responds without news, so that a missed wake-up fails.
const PROMPT_TIMEOUT: WorldTime = 3 * SECOND;

const RESPONSES: &str = "template inputs received";

fn setup() -> Setup {
    Setup { clients: 1, ..machines() }
}

fn poll(seen: Option<u64>) -> InputsPoll {
    let mut reads = InputReads { prefixes: ["app/read/".into()].into(), ..InputReads::default() };
    reads.servers.names.insert("s0".into());
    InputsPoll { set: name("lb"), machine: None, version: 1, reads, seen }
}

async fn follow(host: Arc<Host>, checker: Checker, latest: watch::Sender<Option<TemplateInputs>>) {
    let voters = [0, 1, 2].map(|id| Client::new(vec![address(id).to_string()], Transport::PlainAnywhere));
    let (mut seen, mut revision) = (None, Revision(0));
    for voter in voters.iter().cycle() {
        let request = RpcRequest::Poll(poll(seen).into());
        if let Ok(RpcResponse::Polled(bytes)) = voter.ask_once(&request, Duration::from_secs(12)).await
            && let Some(Some(view)) = InputsPoll::decode(bytes.as_slice())
        {
            if view.revision < revision {
                checker.violated(host.now(), "template inputs went back to an older revision");
            }
            checker.count(RESPONSES);
            (seen, revision) = (Some(view.fingerprint), view.revision);
            if view.inputs.is_some() {
                latest.send_replace(view.inputs);
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn write_key(harness: &mut Harness, key: &str) {
    harness.submit(OperatorRequest::Write(KvCommand::Txn(put(key, "", 0).into()).into()));
    harness.until("the key is written", STEP_TIMEOUT, |harness| {
        harness.leader_state().is_some_and(|state| state.kv().get(key.as_bytes()).is_some())
    });
}

fn define_set(harness: &mut Harness) {
    let spec = SetSpec { templates: true, members: [("role".into(), "lb".into())].into(), ..SetSpec::default() };
    let mut added = SetExtension::default();
    added.keys = vec!["app/".into()];
    harness.operate(Command::PutSet { set: name("lb"), spec: spec.into(), if_version: None }.extended(added, None));
    let set = PublishSet { set: name("lb"), parent: None, manifest: Digest([1; 32]), files: 0, bytes: 0, delta: None };
    harness.operate(Command::Publish { sets: vec![set], author: "sim".into(), message: String::new() });
}

/// Keys change, and the server fails over. Then a voter falls behind.
fn script(harness: &mut Harness) {
    let ((send, latest), client, checker) = (watch::channel(None), harness.clients().start, harness.checker.clone());
    harness.crash(client, false);
    harness.world.install(client, Arc::new(move |host| Box::pin(follow(host, checker.clone(), send.clone()))));
    harness.boot(client);
    let catch_up = |harness: &mut Harness, timeout| {
        harness.until("the follower has the leader's inputs", timeout, |harness| {
            harness
                .leader_state()
                .and_then(|state| poll(None).respond(&state))
                .is_some_and(|view| view.inputs == *latest.borrow())
        });
        harness.run_for(300 * MS);
    };
    define_set(harness);
    for key in ["app/read/a", "app/read/b"] {
        write_key(harness, key);
        catch_up(harness, PROMPT_TIMEOUT);
    }
    let before = harness.checker.counted(RESPONSES);
    write_key(harness, "app/other");
    catch_up(harness, PROMPT_TIMEOUT);
    if harness.checker.counted(RESPONSES) != before {
        harness.checker.violated(harness.world.now, "a key that no template read woke the follower");
    }

    let (host, old) = (harness.checker.host_of(harness.world.now, "s0").unwrap_or_default(), harness.placed_on());
    harness.crash(host, true);
    harness.until("the server fails over", STEP_TIMEOUT, |harness| {
        harness.placed_on().is_some() && harness.placed_on() != old
    });
    catch_up(harness, PROMPT_TIMEOUT);

    let lagging = harness.voters().rev().find(|id| Some(*id) != harness.leader()).unwrap_or_default();
    harness.isolate(lagging, harness.voters().chain([harness.ops()]), true);
    // Long enough for the follower to leave that voter and return to it, even if it was waiting there.
    for key in ["app/read/c", "app/read/d", "app/read/e", "app/read/f", "app/read/g", "app/read/h"] {
        write_key(harness, key);
        harness.run_for(3 * SECOND);
    }
    harness.end_faults();
    catch_up(harness, STEP_TIMEOUT);
    // Healing expects every machine to have every set.
    harness.operate(Command::RemoveSet { set: name("lb") });
}
