//! Every kind of caller against every request and command, over real TLS connections.
//!
//! The golden samples supply the requests, so a new variant cannot be left out.

mod cluster;
mod enrolment;
mod idle;

use std::assert_matches;

use futures_util::future::join_all;
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::wire::{Hello, Outcome, Purpose, Renewal, RpcRequest, RpcResponse};
use leaseward_state::audit::Principal;
use leaseward_state::command::{Acquire, Assign, ServerReport};
use leaseward_state::propose::Propose;
use leaseward_state::server::{Cause, ServerSpec};
use leaseward_state::{Code, Command, Reply, Request, RequestKey, Revision, SessionId};

use self::cluster::{Cluster, HELLO, code};
use crate::samples;

/// The samples are about the machine `m1`, the node `n1`, the lease `a/b` and the set `app`.
const READERS: &str = "viewer holder other-holder publisher other-publisher operator admin";

/// Returns who may send a request, or propose a command. `n1` and `n2` connect as clients.
fn allowed(name: &str) -> String {
    let names = match name {
        "Enrol" => "anonymous",
        "Join" => "n1",
        "CheckIn" => "n1 n2 m1 m2",
        "Members" | "AuthorityKey" => "n1 n2",
        "View" | "Drained" | "Questions" | "ServiceOrder" | "Poll" => "n1 n2 m1",
        "Keys" => "n1 n2 operator admin",
        "Needed" => "n1 n2 m1",
        "Orders" | "Clock" => "n1 n2",
        "NodeHealth" => "n1 n2 m1 m2",
        "Names" => "n1 n2 READERS",
        "Get" => "n1 n2 operator admin",
        "Answered" => "n1 n2 m1 m2",
        "UsesDatabase" => "anonymous n1 n2 m1 m2 metrics READERS",
        "Ping" => "n1 n2 m1 m2 metrics READERS",
        "Status" | "Full" | "ReadPoint" | "Renew" | "GetBlob" | "GetFrames" | "Delta" => "n1 n2 m1 m2 READERS",
        "Set" | "Lease" => "n1 n2 READERS",
        "AwaitGrant" => "n1 n2 m1 m2 READERS",
        "SetHead" => "n1 n2 publisher operator admin",
        "MissingBlobs" | "PutBlobs" => "n1 n2 publisher other-publisher operator admin",
        "Append" | "Vote" | "PreVote" | "Confirm" | "Recall" | "SnapshotBegin" | "SnapshotPiece" | "SnapshotEnd"
        | "TakeOver" | "Told" | "PutFrames" | "PutDelta" | "Digest" | "PlaintextCallers" | "Announce"
        | "DatabaseHealth" | "Remaining" | "Stats" | "Authenticate" => "",

        "OpenSession" | "ReportProgram" => "n1 n2 READERS",
        // The samples' session and server do not exist. Other tests cover their owners.
        "EndSession" => "n1 n2 m1 m2 READERS",
        "ReportServer" => "n1 n2 m1 m2",
        "OpenMachine" | "ReportSync" | "ReportSyncUnder" | "ReportPrepared" | "ReportNetwork" => "n1 n2 m1",
        "Acquire" | "AcquireOpening" | "Withdraw" | "Release" | "Atomic" => "n1 n2 holder operator admin",
        "Publish" | "Resync" | "SteerRollout" => "n1 n2 publisher operator admin",
        "Revoke" | "Cordon" | "LabelMachine" | "RemoveMachine" | "PutServer" | "RemoveServer" | "SetWanted"
        | "Move" | "Restart" | "Pause" | "ConfirmDead" | "PutPolicy" | "RemoveSet" | "PutSet" | "PinSet" => {
            "n1 n2 operator admin"
        }
        "put_service" | "remove_service" | "move_service" | "Extended" => "n1 n2 operator admin",
        "report_miss" | "explain_exit" => "n1 n2 m1",
        "stop_for_removal" => "n1 n2 operator admin",
        "set_max_ttl" | "end_restore_wait" | "drain" | "force_service" => "n1 n2 operator admin",
        "rearrange" | "step_instances" | "hand_over_service" | "roll_back_service" => "",
        "create_console_link" | "console_sign_in" | "console_sign_out" => "n1 n2",
        "put_receiver" | "remove_receiver" | "test_receiver" => "n1 n2 admin",
        "record_delivery" | "record_observations" | "confirm_rivals" => "",
        "identify_host" | "set_ttl" => "n1 n2 m1",
        "set_key_history" => "n1 n2 operator admin",
        "report_service" => "n1 n2 m1 m2",
        "grant_service" | "time_out_service" | "advance_timers" | "end_drain" => "",
        "put_timer" | "remove_timer" | "pause_timer" | "run_timer" | "stop_timer_run" | "declare_timer"
        | "offer_timers" => "n1 n2 operator admin",
        "open_timer_worker" | "report_disks" | "report_standby" | "report_units" | "report_mounts"
        | "report_set_places" | "step_down_service" | "report_replica" => "n1 n2 m1",
        "withdraw_timer_worker" | "finish_timer_runs" => "n1 n2 m1 m2 READERS",
        "kv_txn" | "kv_grant" | "kv_revoke" | "kv_compact" | "kv_set_quota" | "kv_begin_import" | "kv_import"
        | "kv_finish_import" | "kv_abort_import" => "n1 n2 operator admin",
        "ChangeToken" | "create_token" => "n1 n2 admin",
        "Tls" | "Note" | "set_client_url" => "n1 n2",
        "As" | "Authorized" | "FromHost" | "CloseSessions" | "EndDelay" | "Assign" | "GiveUp" | "Settle"
        | "RaiseFeatureLevel" | "Relocate" | "Quarantine" | "ProveDead" | "EndPauses" | "NoteVoters" | "Suspect"
        | "Prepare" | "StepRollout" => "",
        other => panic!("decide who may send {other}"),
    };
    names.replace("READERS", READERS)
}

fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Returns the callers whose request gets past authorization.
async fn admitted(cluster: &Cluster, request: RpcRequest) -> String {
    let request = &request;
    let tries = cluster.callers.iter().map(|(name, connector)| async move {
        let response = cluster.call(connector, request).await;
        let is_internal =
            matches!(&response, RpcResponse::Proposed(Outcome::Overloaded(reason)) if reason.code() == Some("LW0206"));
        let is_denied =
            matches!(code(&response), Some(Code::PermissionDenied | Code::Unauthenticated | Code::TlsRequired));
        (!is_denied && !is_internal).then_some(*name)
    });
    join_all(tries).await.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn propose(command: Command) -> RpcRequest {
    RpcRequest::Propose(command.into())
}

#[tokio::test]
async fn every_request_is_allowed_only_to_its_callers() {
    let cluster = Cluster::start().await;
    let requests =
        samples::tls::all_requests().into_iter().filter(|request| !matches!(request, RpcRequest::Propose(_)));
    let (polls, others): (Vec<_>, Vec<_>) = requests.partition(|it| match it {
        RpcRequest::Poll(poll) => variant(&poll.get().unwrap()) == "TimerStops",
        _ => ["View", "Questions", "Set", "Timers", "Idle"].contains(&&*variant(it)),
    });
    let check = async |request: RpcRequest| {
        let name = match &request {
            RpcRequest::Poll(poll) if variant(&poll.get().unwrap()) == "TimerStops" => "Orders".to_owned(),
            RpcRequest::Poll(poll) if variant(&poll.get().unwrap()) == "NodeHealth" => "NodeHealth".to_owned(),
            RpcRequest::Poll(poll) if variant(&poll.get().unwrap()) == "EarlierVersion" => "Set".to_owned(),
            RpcRequest::Timers(query) => variant(query),
            RpcRequest::Idle(poll) => variant(&poll.request()),
            RpcRequest::Poll(poll) if variant(&poll.get().unwrap()).starts_with("Key") => "Keys".to_owned(),
            _ => variant(&request),
        };
        assert_eq!(admitted(&cluster, request).await, allowed(&name), "{name}");
    };
    for request in others {
        check(request).await;
    }
    join_all(polls.into_iter().map(&check)).await;
}

#[tokio::test]
async fn every_command_is_allowed_only_to_its_callers() {
    let cluster = Cluster::start().await;
    for mut command in samples::tls::all_commands() {
        // Removing m1 would revoke it.
        if let Command::RemoveMachine { machine } = &mut command {
            *machine = "m9".parse().unwrap();
        }
        let name = if matches!(command, Command::Service(_) | Command::Timer(_) | Command::Named(_)) {
            command.name().to_owned()
        } else {
            variant(&command)
        };
        assert_eq!(admitted(&cluster, propose(command)).await, allowed(&name), "{name}");
    }
}

#[tokio::test]
async fn only_a_nodes_certificate_connects_as_a_node_and_only_as_its_own() {
    let cluster = Cluster::start().await;
    for (name, connector) in &cluster.callers {
        let open = async |node| {
            let hello = Hello { node: Some(node), purpose: Purpose::Control, ..HELLO };
            Connection::open_with(connector, &cluster.address, &hello).await
        };
        assert_eq!(open(77).await.is_ok(), ["n1", "n2"].contains(name), "{name}");
        if *name == "n2" {
            assert!(open(1).await.err().unwrap().to_string().starts_with("LW0403"));
        }
    }
}

fn renew(session: SessionId) -> RpcRequest {
    RpcRequest::Renew(vec![Renewal { session, known: Revision(0) }])
}

#[tokio::test]
async fn a_guessed_session_or_fencing_token_gives_no_rights() {
    let cluster = Cluster::start().await;
    let open = Command::AcquireOpening { name: "c".into(), ttl_ms: 600_000, acquire: samples::acquire() };
    cluster.call(cluster.caller("holder"), &propose(open)).await;
    let grant = cluster.state().lease(&samples::lease()).unwrap().grant().unwrap().clone();
    assert_eq!(admitted(&cluster, renew(grant.session)).await, "n1 n2 holder");
    assert_eq!(admitted(&cluster, RpcRequest::AwaitGrant(grant.session)).await, "n1 n2 holder");
    for theft in [
        Command::EndSession { session: grant.session },
        Command::Release { lease: samples::lease(), token: grant.token },
        Command::Acquire(Acquire { session: grant.session, lease: "a/c".parse().unwrap(), ..samples::acquire() }),
    ] {
        for thief in ["m1", "viewer", "operator"] {
            let response = cluster.call(cluster.caller(thief), &propose(theft.clone())).await;
            assert_eq!(code(&response), Some(Code::PermissionDenied), "{thief}: {theft:?}");
        }
        // A node that has not applied the session yet lets the command through to the state machine.
        let reply = cluster.commit(theft.by(Principal::Program("operator".parse().unwrap()))).await;
        assert_matches!(reply, Reply::Refused(refusal) if refusal.code() == Code::PermissionDenied);
    }
    let restored = leaseward_state::State::restore(cluster.state().records()).unwrap();
    assert!(!restored.may_use(&Principal::Program("operator".parse().unwrap()), grant.session));
    assert!(restored.records().eq(cluster.state().records()));
    assert_eq!(cluster.call(cluster.caller("m1"), &renew(SessionId(9_999))).await, RpcResponse::Renewed(None));
}

#[tokio::test]
async fn member_cannot_act_for_another_machine() {
    let cluster = Cluster::start().await;
    let Command::OpenMachine(mut open) = samples::commands().remove(1) else { panic!("the sample moved") };
    open.ttl_ms = 600_000;
    let Reply::Session(session) = cluster.commit(Command::OpenMachine(open)).await else { panic!("no session") };
    assert_eq!(admitted(&cluster, renew(session)).await, "n1 n2 m1");

    let (server, spec) = (samples::server(), Box::new(ServerSpec::new(["/bin/true"])));
    cluster.commit(Command::PutServer { server: server.clone(), spec, if_version: None }).await;
    let (machine, term) = (samples::machine(), cluster.replica.leading().unwrap());
    let assign =
        Assign { server: server.clone(), machine, session, after: None, fence: None, cause: Cause::Started, term };
    cluster.commit(Command::Assign(assign)).await;
    let token = cluster.state().token(&server.lease()).unwrap();
    let report = Command::ReportServer { server, token, report: ServerReport::Clients(Vec::new()) };
    assert_eq!(admitted(&cluster, propose(report)).await, "n1 n2 m1");

    for (lease, members) in [("remote/m1", "m1"), ("config-drain/0", "m1 m2")] {
        let acquire = Acquire { lease: lease.parse().unwrap(), ..samples::acquire() };
        let open = Command::AcquireOpening { name: "c".into(), ttl_ms: 3_000, acquire };
        assert_eq!(admitted(&cluster, propose(open)).await, format!("n1 n2 {members} operator admin"));
    }
}

#[tokio::test]
async fn idempotency_keys_belong_to_their_principal() {
    let cluster = Cluster::start().await;
    let key = Some(RequestKey { client: 1, sequence: 1 });
    let open = RpcRequest::Propose(Request { key, ..Command::OpenSession { name: "c".into(), ttl_ms: 3_000 }.into() });
    let first = cluster.call(cluster.caller("holder"), &open).await;
    assert_eq!(cluster.call(cluster.caller("holder"), &open).await, first);
    assert_ne!(cluster.call(cluster.caller("viewer"), &open).await, first);
}
