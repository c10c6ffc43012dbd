//! Compares the encoding of every stored and transmitted type with the files in `golden/`.
//!
//! A difference breaks compatibility with older logs, stores, snapshots or peers. Add new variants at the end, then
//! run this test with `UPDATE_GOLDENFILES=1`. The resulting diff must contain only additions.

mod golden_samples;

/// Each call opens a TLS connection, which must not time out.
#[path = "."]
mod timed {
    mod permissions;
}

use std::fmt::{Debug, Write as _};
use std::sync::Arc;

use golden_samples as samples;
use leaseward_raft::codec::{self, Kind};
use leaseward_raft::consensus::peer_acks::{PeerTracker, StoredPeerAcks};
use leaseward_raft::net::frame;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose};
use leaseward_raft::runtime::disk::{Disk, RealDisk};
use leaseward_raft::storage::identity::{DataDir, Identity};
use leaseward_raft::storage::snapshot::Snapshots;
use leaseward_raft::storage::store::AppliedPosition;
use leaseward_raft::storage::wal::{Record as LogRecord, RecordKind, Wal, WalIdentity};
use leaseward_raft::stored::{Entry, LogPosition, Payload};
use leaseward_state::{Command, State};
use serde::Serialize;
use serde::de::DeserializeOwned;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        write!(out, "{byte:02x}").expect("a string takes it");
        out
    })
}

/// Compares named bytes with a file of `golden/`, or writes it.
fn compare(file: &str, lines: &[(String, Vec<u8>)]) {
    let path = format!("{}/tests/golden/{file}.txt", env!("CARGO_MANIFEST_DIR"));
    let actual: String = lines.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, &actual).expect("written");
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    for (line, expected) in actual.lines().zip(golden.lines()) {
        assert_eq!(line, expected, "{file}: stored bytes changed");
    }
    assert_eq!(actual.lines().count(), golden.lines().count(), "{file}: a form is new or gone");
}

fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(file: &str, values: &[T]) {
    let mut lines = Vec::new();
    for (number, value) in values.iter().enumerate() {
        let bytes = codec::encode(value);
        assert_eq!(codec::encoded_len(value), bytes.len());
        assert_eq!(&codec::decode::<T>("golden", &bytes).expect("it reads what it wrote"), value);
        for cut in 0..bytes.len() {
            assert!(codec::decode::<T>("golden", &bytes[..cut]).is_err(), "{value:?} cut at {cut}");
        }
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(codec::decode::<T>("golden", &longer).is_err(), "{value:?} with a byte behind it");
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // Plain bytes carry no checksum: another value is fine, a panic or a huge allocation is not.
            drop(codec::decode::<T>("golden", &flipped));
        }
        lines.push((format!("{number}"), bytes));
    }
    compare(file, &lines);
}

/// As [`check`], for an enum: each variant keeps its position, and each has a sample.
macro_rules! check_enum {
    ($file:literal, $values:expr, $type:ty: $($variant:pat),+ $(,)?) => {{
        let values: Vec<$type> = $values;
        // Every variant is named in its stored order; with a new one this does not compile until it is named, too.
        let matchers: &[fn(&$type) -> bool] = &[$(|value| matches!(value, $variant)),+];
        let exhaustive = |value: &$type| match value { $($variant => {})+ };
        let mut seen = std::collections::BTreeSet::new();
        for value in &values {
            exhaustive(value);
            let variant_index = matchers.iter().position(|is| is(value)).expect("the variant is listed");
            let stored = u32::from_le_bytes(codec::encode(value)[..4].try_into().expect("four bytes"));
            assert_eq!(stored as usize, variant_index, "{value:?} moved: stored enums grow at the end only");
            seen.insert(variant_index);
        }
        assert_eq!(seen.len(), matchers.len(), "{}: a variant has no sample", $file);
        check($file, &values);
    }};
}

#[test]
fn keys() {
    check("key_record", &samples::keys::records());
}

#[test]
fn services() {
    use leaseward_state::service::{ServiceAction as A, ServiceChange as C, ServiceReport as R};
    check_enum!("service_action", samples::services::actions(), A:
        A::Put { .. }, A::Remove { .. }, A::Move { .. }, A::Grant { .. }, A::TimeOut { .. }, A::Report { .. });
    check_enum!("service_report", samples::services::reports(), R: R::Claim, R::Activated, R::NotStarted(_),
        R::ActivateFailed(_), R::Unhealthy(_), R::Deactivated, R::DeactivateFailed(_), R::HostExited);
    check_enum!("service_change", samples::services::changes(), C: C::Defined(_), C::Moving(_), C::Removing, C::Removed,
        C::Granted, C::Activating, C::Activated, C::HostExited, C::Deactivating(_), C::Fencing(_), C::Inactive(_));
}

#[test]
fn timers() {
    use leaseward_raft::net::wire::timer::{TimerQuery as Q, TimerResponse as R};
    use leaseward_state::timer::{Misfire as M, Outcome as O, TimerCommand as C, TimerEvent as E};
    check_enum!("timer_command", samples::timers::commands(), C: C::Put(..), C::Remove(..), C::SetPaused(..),
        C::Trigger(_), C::Declare(..), C::OpenWorker { .. }, C::Offer { .. }, C::Withdraw(_), C::Finish(..),
        C::Advance { .. });
    check_enum!("timer_query", samples::timers::queries(), Q: Q::Needed(_), Q::Orders(..), Q::Names, Q::Get(_), Q::Clock);
    check_enum!("timer_response", samples::timers::responses(), R:
        R::Needed(_), R::Orders(..), R::Names(_), R::Get(..), R::Clock(_));
    check(
        "timer_event",
        &[E::Defined(2), E::Removed, E::Paused, E::Resumed, E::Triggered, E::Failing(O::Lost), E::Recovered],
    );
    check("timer_outcome", &[O::Succeeded, O::Failed, O::TimedOut, O::Interrupted, O::Lost]);
    check("timer_misfire", &[M::Skip, M::RunOnce, M::RunAll]);
}

#[test]
fn commands() {
    use Command::*;
    check_enum!("command", samples::tls::all_commands(), Command:
        OpenSession { .. }, OpenMachine(_), EndSession { .. }, CloseSessions { .. }, Acquire(_), Withdraw { .. },
        Release { .. }, Revoke { .. }, EndDelay { .. }, Cordon { .. }, RemoveMachine { .. }, PutServer { .. },
        RemoveServer { .. }, SetWanted { .. }, Move { .. }, Assign(_), GiveUp { .. }, ReportServer { .. },
        Publish { .. }, RemoveSet { .. }, ReportSync { .. }, Atomic { .. }, Settle { .. },
        AcquireOpening { .. }, RaiseFeatureLevel { .. }, Restart { .. }, Pause { .. }, ConfirmDead { .. },
        PutPolicy { .. }, Relocate { .. }, Quarantine { .. }, ProveDead { .. }, EndPauses { .. },
        NoteVoters { .. }, Suspect { .. }, Prepare { .. }, ReportPrepared { .. }, PutSet { .. }, PinSet { .. }, Resync { .. },
        SteerRollout { .. }, StepRollout { .. }, ReportProgram { .. }, ChangeToken { .. }, ReportSyncUnder { .. },
        As { .. }, Tls(_), Note(_), ReportNetwork { .. }, Service(_), Timer(_), LabelMachine { .. },
        Authorized { .. }, Named(_), Extended { .. }, FromHost { .. });
    check("request", &samples::requests());
}

#[test]
fn parts_of_commands() {
    use leaseward_state::command::{Condition, ServerReport};
    use leaseward_state::config::{ManifestNode, SyncState};
    use leaseward_state::server::{Cause, Exit, FenceLevel, FenceProof, ManagerKind, Probe, ServerStatus, Wanted};
    check_enum!("condition", samples::conditions(), Condition:
        Condition::Fence { .. }, Condition::LeaseFree(_), Condition::Server(..), Condition::Set(..),
        Condition::Machine(..));
    check_enum!("server_report", samples::server_reports(), ServerReport:
        ServerReport::Status { .. }, ServerReport::Crashed { .. }, ServerReport::Dead { .. },
        ServerReport::NotStarted { .. }, ServerReport::Absent, ServerReport::Clients(_));
    check_enum!("server_status", samples::server_statuses(), ServerStatus:
        ServerStatus::Ordered, ServerStatus::Starting { .. }, ServerStatus::Running { .. },
        ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. }, ServerStatus::Restarting { .. }, ServerStatus::Stopping,
        ServerStatus::Preparing { .. }, ServerStatus::Stuck { .. });
    check_enum!("fence_proof", samples::fence_proofs(), FenceProof:
        FenceProof::Certificate(_), FenceProof::Rebooted, FenceProof::Swept, FenceProof::Grace(_),
        FenceProof::Operator(_), FenceProof::Hook(_));
    check_enum!("exit", vec![Exit::Code(1), Exit::Signal(9), Exit::Unseen], Exit:
        Exit::Code(_), Exit::Signal(_), Exit::Unseen);
    check_enum!("probe", samples::probes(), Probe: Probe::Process, Probe::Tcp(_), Probe::Http(_), Probe::Command { .. });
    use FenceLevel::{F0, F1, F2, F3, F4, F5};
    check_enum!("fence_level", vec![F0, F1, F2, F3, F4, F5], FenceLevel: F0, F1, F2, F3, F4, F5);
    use Cause::{
        Crashed, Dependency, Drained, FailedBack, Grouped, MachineLost, MachineRestarted, Moved, NetworkLost,
        Restarted, RolledBack, Started,
    };
    check_enum!("cause", vec![Started, MachineLost, MachineRestarted, Crashed, Moved, Restarted, Drained, FailedBack,
        RolledBack, NetworkLost, Grouped, Dependency], Cause:
        Started, MachineLost, MachineRestarted, Crashed, Moved, Restarted, Drained, FailedBack, RolledBack,
        NetworkLost, Grouped, Dependency);
    check_enum!("wanted", vec![Wanted::Running, Wanted::Stopped], Wanted: Wanted::Running, Wanted::Stopped);
    check_enum!("manager_kind", vec![ManagerKind::Agent, ManagerKind::Ssh], ManagerKind:
        ManagerKind::Agent, ManagerKind::Ssh);
    check_enum!("sync_state", samples::sync_states(), SyncState:
        SyncState::Behind, SyncState::Fetching { .. }, SyncState::OnDisk { .. }, SyncState::Applied,
        SyncState::Rejected { .. }, SyncState::Drifted { .. }, SyncState::Draining, SyncState::Disabled,
        SyncState::Running { .. });
    use leaseward_state::config::SetStep::{Check, Reload};
    check_enum!("set_step", vec![Check, Reload], leaseward_state::config::SetStep: Check, Reload);
    use leaseward_state::config::rollout::{RolloutAction, RolloutStep};
    use leaseward_state::config::spec::{DrainRule, DriftRule, Layout};
    use leaseward_state::event::RolloutChange;
    check_enum!("rollout_step", samples::rollout_steps(), RolloutStep:
        RolloutStep::Release(_), RolloutStep::Halt(_), RolloutStep::RollBack(_), RolloutStep::Finish);
    check_enum!("rollout_change", samples::rollout_changes(), RolloutChange:
        RolloutChange::Begun, RolloutChange::Released(_), RolloutChange::Halted(_), RolloutChange::Resumed(_),
        RolloutChange::RolledBack(_), RolloutChange::Finished);
    check_enum!("steer", vec![RolloutAction::Halt, RolloutAction::Resume, RolloutAction::Abort, RolloutAction::Finish], RolloutAction:
        RolloutAction::Halt, RolloutAction::Resume, RolloutAction::Abort, RolloutAction::Finish);
    check_enum!("layout", vec![Layout::Tree, Layout::Files], Layout: Layout::Tree, Layout::Files);
    check_enum!("drift_rule", vec![DriftRule::Report, DriftRule::Repair, DriftRule::Adopt], DriftRule:
        DriftRule::Report, DriftRule::Repair, DriftRule::Adopt);
    check_enum!("drain_rule", vec![DrainRule::Never, DrainRule::First, DrainRule::Always], DrainRule:
        DrainRule::Never, DrainRule::First, DrainRule::Always);
    check_enum!("manifest_node", samples::manifest_nodes(), ManifestNode:
        ManifestNode::Directory { .. }, ManifestNode::File { .. }, ManifestNode::Symlink { .. });
    check("manifest", &[samples::manifest()]);
}

#[test]
fn replies_and_refusals() {
    use leaseward_state::{Refusal, Reply};
    check_enum!("reply", samples::replies(), Reply:
        Reply::Done, Reply::Session(_), Reply::Granted { .. }, Reply::Queued { .. }, Reply::Version(_),
        Reply::Versions(_), Reply::Atomic(_), Reply::Refused(_));
    check_enum!("refusal", samples::tls::all_refusals(), Refusal:
        Refusal::Invalid(_), Refusal::Ttl { .. }, Refusal::TooMany { .. }, Refusal::NotFound { .. },
        Refusal::Exists { .. }, Refusal::Held { .. }, Refusal::Delayed { .. }, Refusal::StaleToken { .. },
        Refusal::NoSession { .. }, Refusal::Version { .. }, Refusal::Outdated(_), Refusal::InUse { .. },
        Refusal::Part { .. }, Refusal::FeatureLevel { .. },
        Refusal::ConfigFull { .. },
        Refusal::Denied(_), Refusal::JoinTokenUsed { .. }, Refusal::JoinTokenInvalid { .. });
}

#[test]
fn roles() {
    use leaseward_state::access::Role::{self, Admin, Holder, Operator, Publisher, Viewer};
    check_enum!("role", [samples::roles(), vec![Role::Metrics]].concat(), Role:
        Viewer, Operator, Publisher(_), Holder(_), Admin,
        Role::Metrics);
}

#[test]
fn records_and_their_keys() {
    use leaseward_state::event::Event;
    use leaseward_state::lease::{GrantEnd, LeaseState};
    use leaseward_state::record::{Record, RecordKey};
    use leaseward_state::server::{Placement, Readiness};
    use leaseward_state::session::{Owner, SessionEnd};
    check_enum!("record_key", samples::tls::all_record_keys(), RecordKey:
        RecordKey::Meta, RecordKey::Machine(_), RecordKey::Session(_), RecordKey::Lease(_), RecordKey::Server(_),
        RecordKey::Set(_), RecordKey::Version(..), RecordKey::Sync(..), RecordKey::Answer(_), RecordKey::Ledger(..),
        RecordKey::Policy, RecordKey::Program(_), RecordKey::Access, RecordKey::Forgotten(_), RecordKey::InitialLevel,
        RecordKey::Tls, RecordKey::Enrolment(_), RecordKey::Audit(_), RecordKey::Network(_), RecordKey::Service(_),
        RecordKey::Timer(_), RecordKey::TimerEntry(..), RecordKey::TimerWorker(_), RecordKey::Labels(_),
        RecordKey::Doc(..));
    check_enum!("record", samples::tls::all_records(), Record:
        Record::Meta(_), Record::Machine(_), Record::Session(_), Record::Lease(_), Record::Server(_), Record::Set(_),
        Record::Version(_), Record::Sync(_), Record::Answer(_), Record::Ledger(_), Record::Policy(_),
        Record::Program(_), Record::Access(_), Record::SyncUnder(..), Record::Forgotten(_), Record::InitialLevel(_),
        Record::Tls(_), Record::Enrolment(_), Record::Audit(_), Record::SessionOf(..), Record::Network(..),
        Record::Service(_),
        Record::Timer(_), Record::TimerEntry(_), Record::TimerWorker(_), Record::Labels(_),
        Record::Doc(_));
    check_enum!("placement", samples::placements(), Placement:
        Placement::Unplaced { .. }, Placement::Assigned(_), Placement::Expired(_), Placement::Failed { .. });
    check_enum!("lease_state", samples::lease_states(), LeaseState: LeaseState::Held(_), LeaseState::Delayed { .. });
    use GrantEnd::{Expired, Released, Revoked, Superseded};
    check_enum!("grant_end", vec![Released, Expired, Revoked, Superseded], GrantEnd:
        Released, Expired, Revoked, Superseded);
    check_enum!("session_end", vec![SessionEnd::Ended, SessionEnd::Expired, SessionEnd::Superseded, SessionEnd::Idle],
        SessionEnd: SessionEnd::Ended, SessionEnd::Expired, SessionEnd::Superseded, SessionEnd::Idle);
    check_enum!("owner", samples::owners(), Owner: Owner::Machine(_), Owner::Client(_));
    check_enum!("event", samples::tls::all_events(), Event:
        Event::SessionOpened { .. }, Event::SessionEnded { .. }, Event::LeaseGranted { .. }, Event::LeaseEnded { .. },
        Event::LeaseQueued { .. }, Event::MachineCordoned { .. }, Event::MachineRemoved { .. },
        Event::ServerDefined { .. }, Event::ServerRemoved { .. }, Event::ServerWanted { .. },
        Event::ServerAssigned { .. }, Event::ServerReported { .. }, Event::ServerExpired { .. },
        Event::ServerFenced { .. }, Event::ServerStopped { .. }, Event::ServerMoving { .. },
        Event::ServerFailed { .. }, Event::SetPublished { .. }, Event::SetRemoved { .. }, Event::SyncReported { .. },
        Event::FeatureLevelRaised { .. }, Event::ServerPaused { .. }, Event::MachineConfirmedDead { .. },
        Event::PolicyChanged { .. }, Event::VotersChanged { .. },
        Event::MachineSuspected { .. }, Event::ServerPrepared { .. }, Event::SetDefined { .. }, Event::SetPinned { .. },
        Event::RolloutChanged { .. }, Event::Restored { .. }, Event::ProgramReported { .. },
        Event::TokenChanged { .. },
        Event::TlsChanged { .. }, Event::Requested(_), Event::NetworkChanged { .. }, Event::Service(_),
        Event::Timer(..), Event::MachineLabelled { .. }, Event::MaxTtlChanged { .. }, Event::LeasesResumed { .. });
    check_enum!("readiness", samples::readinesses(), Readiness:
        Readiness::Preparing, Readiness::Ready, Readiness::Lacking(_));
}

#[test]
fn log_types() {
    check_enum!("payload", samples::payloads(), Payload:
        Payload::Blank, Payload::Commands { .. }, Payload::Membership(_));
    check("entry", &samples::entries());
    check("vote", &samples::votes());
    check("membership", &[samples::membership()]);
    check("stored_membership", &[samples::stored_membership()]);
    check("log_position", &[Some(samples::position()), None]);
    check("applied_to", &[AppliedPosition::default(), samples::applied_to()]);
}

#[test]
fn wire_types() {
    use leaseward_raft::net::wire::{
        AgentQueryKind, AgentQueryResult, Appended, MemberChange, Outcome, Renewed, RpcRequest, RpcResponse, Welcome,
    };
    use leaseward_state::order::Action;
    check_enum!("purpose", vec![Purpose::Control, Purpose::Bulk, Purpose::Client], Purpose:
        Purpose::Control, Purpose::Bulk, Purpose::Client);
    check("hello", &samples::hellos());
    check_enum!("welcome", samples::welcomes(), Welcome: Welcome::Welcome { .. }, Welcome::Refused { .. });
    check_enum!("ask", samples::tls::all_requests(), RpcRequest:
        RpcRequest::Append { .. }, RpcRequest::Vote { .. }, RpcRequest::PreVote { .. }, RpcRequest::Confirm { .. },
        RpcRequest::Recall { .. }, RpcRequest::SnapshotBegin { .. }, RpcRequest::SnapshotPiece { .. },
        RpcRequest::SnapshotEnd { .. }, RpcRequest::TakeOver { .. }, RpcRequest::Propose(_), RpcRequest::Renew(_),
        RpcRequest::ReadPoint, RpcRequest::View { .. }, RpcRequest::Join { .. }, RpcRequest::Members(_),
        RpcRequest::Status, RpcRequest::MissingBlobs(_), RpcRequest::GetBlob(_), RpcRequest::PutBlobs(_),
        RpcRequest::Ping, RpcRequest::Questions { .. }, RpcRequest::Answered { .. }, RpcRequest::Told { .. },
        RpcRequest::GetFrames(_), RpcRequest::PutFrames(_), RpcRequest::Delta { .. }, RpcRequest::Set { .. },
        RpcRequest::Drained { .. }, RpcRequest::PutDelta(_), RpcRequest::Full, RpcRequest::Digest(_),
        RpcRequest::Authenticate(_), RpcRequest::Enrol(_), RpcRequest::CheckIn { .. }, RpcRequest::AuthorityKey(_),
        RpcRequest::PlaintextCallers, RpcRequest::Announce { .. }, RpcRequest::ServiceOrder { .. },
        RpcRequest::Lease { .. }, RpcRequest::AwaitGrant(_),
        RpcRequest::SetHead(_), RpcRequest::Timers(_), RpcRequest::UsesDatabase, RpcRequest::DatabaseHealth,
        RpcRequest::Remaining(_), RpcRequest::Stats, RpcRequest::Poll(_), RpcRequest::Idle(_));
    check_enum!("answer", samples::tls::all_responses(), RpcResponse:
        RpcResponse::Appended(_), RpcResponse::Voted { .. }, RpcResponse::Yes(_), RpcResponse::Recalled { .. },
        RpcResponse::SnapshotAt(_), RpcResponse::Done, RpcResponse::SnapshotInstalled { .. }, RpcResponse::Proposed(_),
        RpcResponse::Renewed(_), RpcResponse::ReadPoint(_), RpcResponse::View(_), RpcResponse::Joined { .. },
        RpcResponse::Status(_), RpcResponse::Missing(_), RpcResponse::Blob(_), RpcResponse::Failed { .. },
        RpcResponse::Question(_), RpcResponse::Told(_), RpcResponse::Frames { .. }, RpcResponse::Delta(_),
        RpcResponse::Set(_), RpcResponse::Digest(_),
        RpcResponse::Issued(_), RpcResponse::AuthorityKey(_), RpcResponse::PlaintextCallers(_), RpcResponse::Address(_),
        RpcResponse::ServiceOrder(_), RpcResponse::Lease(_), RpcResponse::Timers(_), RpcResponse::Remaining(_),
        RpcResponse::Stats { .. }, RpcResponse::Polled(_), RpcResponse::Busy(_));
    check_enum!("about", samples::agent_query_kinds(), AgentQueryKind:
        AgentQueryKind::Printed { .. }, AgentQueryKind::Tree { .. }, AgentQueryKind::Pieces { .. },
        AgentQueryKind::Act(_), AgentQueryKind::Directory(_), AgentQueryKind::Unit(_),
        AgentQueryKind::UnitSetup { .. }, AgentQueryKind::BusyMounts(_), AgentQueryKind::PrivateMode(_),
        AgentQueryKind::TimerLogs { .. });
    check_enum!("told", samples::agent_query_results(), AgentQueryResult:
        AgentQueryResult::Lines(_), AgentQueryResult::NotHere, AgentQueryResult::Failed { .. },
        AgentQueryResult::Tree(_), AgentQueryResult::Pieces(_), AgentQueryResult::Pending, AgentQueryResult::Done,
        AgentQueryResult::Output { .. }, AgentQueryResult::Unit { .. }, AgentQueryResult::UnitSetup { .. });
    check_enum!("outcome", samples::outcomes(), Outcome:
        Outcome::Committed { .. }, Outcome::NotLeader, Outcome::Unknown, Outcome::Overloaded(_));
    check_enum!("appended", samples::appended(), Appended:
        Appended::Success, Appended::Partial(_), Appended::Conflict, Appended::HigherVote(_),
        Appended::ConflictWithHint(_));
    check_enum!("renewed", samples::renewed(), Renewed: Renewed::Alive { .. }, Renewed::Over);
    check_enum!("member_change", samples::member_changes(), MemberChange:
        MemberChange::Promote(_), MemberChange::Demote(_), MemberChange::Remove(_), MemberChange::Transfer(_),
        MemberChange::FinishUpgrade, MemberChange::Replace { .. });
    check_enum!("action", samples::actions(), Action: Action::Run { .. }, Action::Stop { .. }, Action::Kill,
        Action::Prepare { .. });

    let hello = Hello { protocol: PROTOCOL, ..samples::hellos().remove(0) };
    let message = frame::bytes(frame::message(Purpose::Control), &(7_u64, RpcRequest::ReadPoint)).expect("it fits");
    let frames =
        [("hello".to_owned(), frame::bytes(frame::HELLO, &hello).expect("it fits")), ("message".to_owned(), message)];
    compare("frame", &frames);
}

/// A segment with its head and one batch of every kind of record.
#[test]
fn log_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path()).expect("a directory"));
    let wal_identity = WalIdentity { cluster: 0x1111, node: 3 };
    let (mut wal, _) = Wal::open(Arc::clone(&disk), wal_identity, 8192).expect("a log");
    let record = |kind, payload| LogRecord::new(kind, payload);
    wal.commit(&[
        record(RecordKind::Entry, codec::encode(&samples::entries()[0])),
        record(RecordKind::Vote, codec::encode(&samples::votes()[0])),
    ])
    .expect("written");
    wal.commit(&[
        record(RecordKind::Committed, codec::encode(&Some(samples::position()))),
        record(RecordKind::TruncateFrom, codec::encode(&9_u64)),
        record(RecordKind::PurgeTo, codec::encode(&LogPosition { term: 0, node: 0, index: 0 })),
    ])
    .expect("written");
    let mut bytes = std::fs::read(dir.path().join("wal-00000000000000000001.log")).expect("readable");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("not empty");
    // The last payload ends in zeros.
    bytes.truncate(end + 64);
    compare("segment", &[("segment".to_owned(), bytes)]);
}

#[test]
fn snapshot_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let snapshots = Snapshots::open(dir.path(), 0x2222).expect("a directory");
    let mut state = State::empty(leaseward_state::Generation(0));
    for command in [Command::OpenSession { name: "c".into(), ttl_ms: 1_000 }, samples::commands().remove(11)] {
        let entry = leaseward_state::Entry {
            revision: state.revision().next(),
            term: leaseward_state::Term(1),
            at: leaseward_state::UnixMillis(5),
            elapsed: leaseward_state::ClusterMillis(4),
            request: command.into(),
        };
        state.apply(&entry);
    }
    let file = snapshots.write(&state, &samples::applied_to()).expect("written");
    assert_eq!(file.path.file_name().expect("a name"), "snapshot-00000000000000000009-00000000000000000002.lws");
    let bytes = std::fs::read(&file.path).expect("readable");
    compare("snapshot", &[("snapshot".to_owned(), bytes)]);
    let (head, read) = snapshots.read(&file.path).expect("intact");
    assert_eq!(head.applied, samples::applied_to());
    assert!(read.records().eq(state.records()));
}

#[test]
fn directory_identity() {
    let identity = Identity { cluster: 0xabcd, node: 7, generation: 1, anchor: (11, 22) };
    check("identity", std::slice::from_ref(&identity));
    let dir = tempfile::tempdir().expect("a directory");
    let claimed = DataDir::open(dir.path()).expect("free").claim(0xabcd, 7, 1).expect("claimed");
    let bytes = std::fs::read(dir.path().join("identity")).expect("readable");
    let kind = Kind { name: "identity", code: 0x10, version: 1, max: 4 << 10 };
    let actual: Identity = codec::decode("identity", codec::open(kind, &bytes).expect("sealed")).expect("intact");
    assert_eq!(actual, claimed);
    assert_eq!(std::fs::read_to_string(dir.path().join("VERSION")).expect("readable"), "1\n");
}

#[test]
fn stored_peer_acknowledgements() {
    let stored = StoredPeerAcks { cluster: 0xabcd, acknowledged: [(1, 10), (7, 300)].into() };
    check("remembered", std::slice::from_ref(&stored));
    let dir = tempfile::tempdir().expect("a directory");
    let tracker = PeerTracker::open(dir.path(), 0xabcd);
    tracker.learn(&[(1, 10), (7, 300)]);
    tracker.close();
    let bytes = std::fs::read(dir.path().join("recall")).expect("readable");
    let kind = Kind { name: "recall", code: 0x11, version: 1, max: 64 << 10 };
    let actual: StoredPeerAcks = codec::decode("recall", codec::open(kind, &bytes).expect("sealed")).expect("intact");
    assert_eq!(actual, stored);
}

#[test]
fn encoded_entry_starts_with_its_position() {
    // The log reads the position of an entry off its first 24 bytes.
    let entry = Entry { position: samples::position(), payload: Payload::Blank };
    let bytes = codec::encode(&entry);
    assert_eq!(codec::decode::<LogPosition>("position", &bytes[..24]), Ok(entry.position));
}

#[test]
fn tls_and_principals() {
    use leaseward_state::audit::Principal as P;
    use leaseward_state::tls::MachineRole::{self, Member, Voter, Witness};
    use leaseward_state::tls::TlsChange::{self, *};
    use leaseward_state::tls::TlsMode::{self, Accept, Prefer, Require};
    check_enum!("principal", samples::tls::principals(), P:
        P::Node(_), P::Member(_), P::Program(_), P::Token(_), P::JoinToken(_), P::Local { .. }, P::Anonymous(_),
        P::RevokedToken(_));
    check_enum!("tls_change", samples::tls::changes(), TlsChange:
        Init { .. }, Raise { .. }, JoinToken(..), Enrol(_), Report(..), Renew(_), Revoke(_), Rotate(_), AdvanceRotation);
    check_enum!("tls_mode", vec![Accept, Prefer, Require], TlsMode: Accept, Prefer, Require);
    check_enum!("machine_role", vec![Member, Witness, Voter], MachineRole: Member, Witness, Voter);
}
