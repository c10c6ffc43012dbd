//! Scenarios for template inputs. A follower sends each poll to another voter.
//!
//! Its values must never go back, must arrive promptly while there is no fault, and must match the leader's in the end.

use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::postgres::internal::DatabaseModel;
use leaseward_raft::rules::Rule;
use leaseward_state::command::PublishSet;
use leaseward_state::config::Digest;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::internal::kv::KvCommand;
use leaseward_state::internal::{InputReads, InputsPoll, Respond, SetExtension, TemplateInputs};
use leaseward_state::{Command, Revision};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Scenario, machines};
use crate::clocks::{At, MS, SECOND};
use crate::host::Host;
use crate::judge::Judge;
use crate::mutant::Mutant;
use crate::stage::{Cast, Errand, Stage};
use crate::voter::Backend;
use crate::workload::keys::put;
use crate::workload::name;
use crate::world::address;

pub(super) const RAFT: Scenario = Scenario { name: "inputs", cast, play, notices: &[Mutant::Lease(Rule::View)] };

pub(super) const DATABASE: Scenario = Scenario {
    name: "inputs-database",
    cast: || Cast { backend: Backend::Database(DatabaseModel::default()), ..cast() },
    play,
    notices: &[],
};

const WITHIN: At = 30 * SECOND;

/// Well below the time after which a voter responds without news, so that a missed wake-up fails.
const PROMPTLY: At = 3 * SECOND;

const RESPONSES: &str = "template inputs received";

fn cast() -> Cast {
    Cast { clients: 1, ..machines() }
}

fn poll(seen: Option<u64>) -> InputsPoll {
    let mut reads = InputReads { prefixes: ["app/read/".into()].into(), ..InputReads::default() };
    reads.servers.names.insert("s0".into());
    InputsPoll { set: name("lb"), machine: None, version: 1, reads, seen }
}

async fn follow(host: Arc<Host>, judge: Judge, latest: watch::Sender<Option<TemplateInputs>>) {
    let voters = [0, 1, 2].map(|id| Client::new(vec![address(id).to_string()], Transport::PlainAnywhere));
    let (mut seen, mut revision) = (None, Revision(0));
    for turn in 0.. {
        let request = RpcRequest::Poll(poll(seen).into());
        if let Ok(RpcResponse::Polled(bytes)) = voters[turn % 3].ask_once(&request, Duration::from_secs(12)).await
            && let Some(Some(view)) = InputsPoll::decode(bytes.as_slice())
        {
            if view.revision < revision {
                judge.violated(host.now(), "template inputs went back to an older revision");
            }
            judge.count(RESPONSES);
            (seen, revision) = (Some(view.fingerprint), view.revision);
            if view.inputs.is_some() {
                latest.send_replace(view.inputs);
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn write_key(stage: &mut Stage, key: &str) {
    stage.errand(Errand::Write(KvCommand::Txn(put(key, "", 0).into()).into()));
    stage.until("the key is written", WITHIN, |stage| {
        stage.leader_state().is_some_and(|state| state.kv().get(key.as_bytes()).is_some())
    });
}

fn define_set(stage: &mut Stage) {
    let spec = SetSpec { templates: true, members: [("role".into(), "lb".into())].into(), ..SetSpec::default() };
    let mut added = SetExtension::default();
    added.keys = vec!["app/".into()];
    stage.operate(Command::PutSet { set: name("lb"), spec: spec.into(), if_version: None }.extended(added, None));
    let set = PublishSet { set: name("lb"), parent: None, manifest: Digest([1; 32]), files: 0, bytes: 0, delta: None };
    stage.operate(Command::Publish { sets: vec![set], author: "sim".into(), message: String::new() });
}

/// Keys change, and the server fails over. Then a voter falls behind.
fn play(stage: &mut Stage) {
    let ((send, latest), client, judge) = (watch::channel(None), stage.clients().start, stage.judge.clone());
    stage.crash(client, false);
    stage.world.install(client, Arc::new(move |host| Box::pin(follow(host, judge.clone(), send.clone()))));
    stage.boot(client);
    let catch_up = |stage: &mut Stage, within| {
        stage.until("the follower has the leader's inputs", within, |stage| {
            stage
                .leader_state()
                .and_then(|state| poll(None).respond(&state))
                .is_some_and(|view| view.inputs == *latest.borrow())
        });
        stage.run_for(300 * MS);
    };
    define_set(stage);
    for key in ["app/read/a", "app/read/b"] {
        write_key(stage, key);
        catch_up(stage, PROMPTLY);
    }
    let before = stage.judge.counted(RESPONSES);
    write_key(stage, "app/other");
    catch_up(stage, PROMPTLY);
    if stage.judge.counted(RESPONSES) != before {
        stage.judge.violated(stage.world.now, "a key that no template read woke the follower");
    }

    let (host, old) = (stage.judge.host_of(stage.world.now, "s0").unwrap_or_default(), stage.placed_on());
    stage.crash(host, true);
    stage.until("the server fails over", WITHIN, |stage| stage.placed_on().is_some() && stage.placed_on() != old);
    catch_up(stage, PROMPTLY);

    let lagging = stage.voters().rev().find(|id| Some(*id) != stage.leader()).unwrap_or_default();
    stage.isolate(lagging, stage.voters().chain([stage.ops()]), true);
    for key in ["app/read/c", "app/read/d"] {
        write_key(stage, key);
        stage.run_for(500 * MS);
    }
    stage.end_faults();
    catch_up(stage, WITHIN);
    // Healing expects every machine to have every set.
    stage.operate(Command::RemoveSet { set: name("lb") });
}
