//! Samples of the types for TLS and auditing.

use std::sync::Arc;

use leaseward_raft::net::wire::{EnrolRequest, Issued, LeaseView, RpcRequest, RpcResponse};
use leaseward_raft::tls::tokens::Secret;
use leaseward_state::access::Credential;
use leaseward_state::audit::{Action, AuditRecord, Principal};
use leaseward_state::config::{Digest, InputReads, InputsPoll, ReportPlaces, SetPlaces};
use leaseward_state::doc::Doc;
use leaseward_state::extension::Extension;
use leaseward_state::kv::{KeyChangesPoll, KeyCursor, KeyRange, KeysPoll};
use leaseward_state::label::{LabelChange, LabelSources};
use leaseward_state::lease::LeaseCommand;
use leaseward_state::machine::{DiskFault, DrainCommand, ReportDisks};
use leaseward_state::network::{LinkFault, NetworkReport, Route};
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::server::{Departure, InstanceAction, InstanceCommand, Rearrange, TeardownPoll};
use leaseward_state::timer::TimerExtension;
use leaseward_state::tls::*;
use leaseward_state::{Command, Event, Refusal, Revision, SessionId, UnixMillis};

use super::{machine, node_info, services, timers, token_name};

const STATUS: CertificateStatus = CertificateStatus {
    fingerprint: Digest([1; 32]),
    expires: UnixMillis(2),
    issuer: Some(Digest([3; 32])),
    trusts: None,
};

fn authority(n: u8) -> Authority {
    Authority { id: Digest([n; 32]), certificate: vec![1], chain: vec![vec![2]] }
}

fn trust() -> Trust {
    let [current, next, previous] = [4, 5, 6].map(|n| Some(authority(n)));
    Trust {
        revision: Revision(1),
        mode: TlsMode::Require,
        restricts_reads: true,
        cluster: "c".into(),
        lifetime_ms: 3,
        current,
        next,
        previous,
    }
}

fn subject() -> Subject {
    Subject { key: Digest([7; 32]), name: machine(), role: MachineRole::Witness }
}

fn join_token() -> JoinToken {
    JoinToken {
        hash: Digest([8; 32]),
        role: MachineRole::Voter,
        machine: Some(machine()),
        replace: true,
        gateway: false,
        until: UnixMillis(9),
        used_by: Some(subject()),
    }
}

fn action() -> Action {
    Action { action: "a".into(), object: "o".into() }
}

pub(crate) fn principals() -> Vec<Principal> {
    use Principal::*;
    vec![
        Node(machine()),
        Member(machine()),
        Program(token_name()),
        Token(token_name()),
        JoinToken(token_name()),
        Local { user: 1, node: "n".into() },
        Anonymous("a".into()),
        RevokedToken(token_name()),
    ]
}

pub(crate) fn changes() -> Vec<TlsChange> {
    vec![
        TlsChange::Init { trust: Box::new(trust()), founder: subject(), replace: true },
        TlsChange::Raise { mode: TlsMode::Prefer, restrict_reads: true },
        TlsChange::JoinToken(token_name(), Some(join_token())),
        TlsChange::Enrol(Enrol { token: token_name(), hash: Digest([8; 32]), subject: subject(), now: UnixMillis(1) }),
        TlsChange::Report(subject(), STATUS),
        TlsChange::Renew(Some(machine())),
        TlsChange::Revoke(machine()),
        TlsChange::Rotate(authority(1)),
        TlsChange::AdvanceRotation,
    ]
}

fn network() -> NetworkReport {
    use LinkFault::{Down, Flapping, Missing, NoCarrier, NoGateway, NoSubnet, Recovering};
    let faults = [Missing, Down, NoCarrier, NoSubnet, NoGateway, Flapping, Recovering];
    NetworkReport {
        faults: ('a'..).map(String::from).zip(faults).collect(),
        routes: vec![Route { network: [10, 0, 0, 1].into(), prefix: 24, interface: "a".into(), lost: true }],
        alerts: vec!["w".into()],
    }
}

fn label_change() -> Box<LabelChange> {
    Box::new(LabelChange {
        set: [("a".into(), "1".into())].into(),
        remove: ["b".into()].into(),
        reset: ["c".into()].into(),
    })
}

pub(crate) fn all_commands() -> Vec<Command> {
    let report =
        Command::ReportNetwork { machine: machine(), session: SessionId(3), sequence: 4, report: network().into() };
    let wrapped = Command::EndSession { session: SessionId(3) }.by(Principal::Node(machine()));
    [
        super::commands(),
        vec![wrapped, Command::Tls(Box::new(TlsChange::AdvanceRotation)), Command::Note(action()), report],
        services::actions().into_iter().map(|action| action.on(&services::name())).collect(),
        timers::commands().into_iter().map(Into::into).collect(),
        vec![Command::LabelMachine { machine: machine(), change: label_change() }],
        [Credential::Absent, Credential::Token(Digest([1; 32])), Credential::Key(Digest([2; 32]))]
            .map(|credential| {
                Command::from(LeaseCommand::EndRestoreWait).authorized(Principal::Token(token_name()), credential)
            })
            .into(),
        vec![LeaseCommand::SetMaxTtl { ttl_ms: 5 }.into(), LeaseCommand::EndRestoreWait.into()],
        vec![
            ReportDisks {
                machine: machine(),
                session: SessionId(1),
                sequence: 2,
                faults: [DiskFault::Full, DiskFault::ReadOnly, DiskFault::Inaccessible]
                    .map(|fault| (format!("/{fault:?}"), fault))
                    .into(),
            }
            .into(),
        ],
        vec![Command::Extended {
            put: Box::new(timers::commands().remove(0).into()),
            extension: Doc::new(&Extension::Timer(TimerExtension::default())),
        }],
        vec![
            DrainCommand::Begin { machine: machine(), cordon: super::cordon(), within_ms: 5 }.into(),
            DrainCommand::End {
                machine: machine(),
                id: leaseward_state::Revision(3),
                obstacles: Some("server web".into()),
                term: leaseward_state::Term(2),
            }
            .into(),
        ],
        vec![
            leaseward_state::standby::ReportStandby {
                kind: leaseward_state::standby::CheckKind::Standby,
                machine: machine(),
                session: SessionId(1),
                server: super::server(),
                epoch: leaseward_state::Revision(3),
                failure: Some("exit 1".into()),
            }
            .into(),
        ],
        vec![
            Rearrange {
                room_for: Some((super::server(), machine())),
                departures: vec![Departure {
                    server: super::server(),
                    token: Some(super::TOKEN),
                    version: 3,
                    to: Some(machine()),
                }],
                term: leaseward_state::Term(2),
            }
            .into(),
        ],
        services::replica_commands(),
        instance_commands(),
        super::keys::commands(),
        vec![leaseward_state::timer::StopRun { timer: timers::name(), run: None }.into()],
        vec![LeaseCommand::ReplaceMaxTtl { from_ms: 5, to_ms: 6 }.into()],
        console_commands(),
        super::notify::commands(),
        super::hosts::commands(),
        super::problems::commands(),
        services::follower_commands(),
        vec![unit_report()],
        shared_host_commands(),
        vec![super::problems::quorum_returned(), places_report()],
        vec![Command::FromHost { host: "h".into(), command: Box::new(super::commands().remove(0)) }],
    ]
    .concat()
}

fn places_report() -> Command {
    let mut places = SetPlaces::default();
    (places.config_dir, places.is_chosen) = ("/etc".into(), true);
    places.targets.insert(super::set(), "/srv/app".into());
    ReportPlaces { machine: machine(), session: SessionId(1), places }.into()
}

fn unit_report() -> Command {
    use leaseward_state::unit::{ReportUnits, UnitStatus};
    let mut status = UnitStatus::default();
    (status.fault, status.is_stray, status.is_unguarded) = (Some("masked".into()), true, true);
    ReportUnits { machine: machine(), session: SessionId(1), statuses: [("a.service".into(), status)].into() }.into()
}

fn shared_host_commands() -> Vec<Command> {
    use leaseward_state::server::ServerCommand;
    use leaseward_state::unit::{
        DiskIdentity, FoundMount, MountStatus, ReportMounts, ReportUnits, UnitStatus, UnitTimeouts,
    };
    let (mut unit, mut disk, session) = (UnitStatus::default(), MountStatus::default(), SessionId(1));
    (unit.stray_dependents, unit.hazard) = (vec!["b.service".into()], Some("h".into()));
    unit.timeouts = Some(UnitTimeouts { start_ms: 1, stop_ms: UnitTimeouts::INFINITY });
    disk.mount = Some(FoundMount { place: "p".into(), command: "c".into(), is_adoptable: true });
    disk.is_boot_mount = true;
    disk.identity = Some(DiskIdentity { uuid: "u".into(), hardware: ["w".into()].into(), host: "h".into() });
    let server = "pay".parse().expect("a name");
    vec![
        ReportUnits { machine: machine(), session, statuses: [("a.service".into(), unit)].into() }.into(),
        ReportMounts { machine: machine(), session, statuses: [("/dev/a".into(), disk)].into() }.into(),
        ServerCommand::ExplainExit { machine: machine(), server, token: super::TOKEN }.into(),
    ]
}

fn console_commands() -> Vec<Command> {
    use leaseward_state::access::{SignInCommand, SignInStep};
    use leaseward_state::timer::StopRun;
    let (link, browser) = (Digest([1; 32]), Digest([2; 32]));
    let steps = [
        SignInStep::Link(link),
        SignInStep::Redeem(link, browser),
        SignInStep::End(browser),
        SignInStep::LocalLink(link),
    ];
    let stop = StopRun { timer: timers::name(), run: Some(leaseward_state::timer::Occurrence::Manual(Revision(1))) };
    let sign_in = |step| Command::from(SignInCommand { token: "console".parse().expect("a name"), step });
    steps.into_iter().map(sign_in).chain([stop.into()]).collect()
}

pub(crate) fn all_refusals() -> Vec<Refusal> {
    let used = Refusal::JoinTokenUsed { token: "t".into(), by: "b".into() };
    let invalid = Refusal::JoinTokenInvalid { token: "t".into(), why: "w".into() };
    [super::refusals(), vec![Refusal::Denied("w".into()), used, invalid]].concat()
}

pub(crate) fn all_record_keys() -> Vec<RecordKey> {
    [
        super::record_keys(),
        vec![
            RecordKey::Tls,
            RecordKey::Enrolment(Digest([7; 32])),
            RecordKey::Audit(Revision(1)),
            RecordKey::Network(machine()),
            RecordKey::Service(services::name()),
            RecordKey::Timer(timers::name()),
            RecordKey::TimerEntry(timers::name(), 2),
            RecordKey::TimerWorker(SessionId(1)),
            RecordKey::Labels(machine()),
            RecordKey::Doc("table".into(), [1, 2].into()),
        ],
    ]
    .concat()
}

pub(crate) fn all_records() -> Vec<Record> {
    let (mut all, principal) = (super::records(), Principal::Member(machine()));
    let Record::Session(session) = all[2].clone() else { panic!("the third record is a session") };
    all.extend([
        Record::Tls(Arc::new(TlsState { trust: trust().into(), join_tokens: [(token_name(), join_token())].into() })),
        Record::Enrolment(Arc::new(Enrolment {
            subject: subject(),
            status: Some(STATUS),
            renew: true,
            revoked: false,
        })),
        Record::Audit(Arc::new(AuditRecord {
            number: 1,
            revision: Revision(2),
            at: UnixMillis(3),
            principal: principal.clone(),
            actions: vec![action()],
        })),
        Record::SessionOf(session, principal.into()),
        Record::Network(4, network().into()),
        Record::Service(services::service().into()),
    ]);
    all.extend(timers::records());
    all.push(Record::Labels(Arc::new(LabelSources {
        declared: [("b".into(), "2".into())].into(),
        overrides: [("a".into(), Some("1".into())), ("b".into(), None)].into(),
    })));
    let mut restored = leaseward_state::State::empty(leaseward_state::Generation(0));
    restored.begin_restore_wait();
    all.extend(restored.records().map(|(_, record)| record).filter(|record| matches!(record, Record::Doc(_))));
    all
}

pub(crate) fn all_events() -> Vec<Event> {
    [
        super::events(),
        vec![
            Event::TlsChanged { text: "t".into() },
            Event::Requested(action()),
            Event::NetworkChanged { machine: machine(), text: "t".into(), outage: true },
            Event::Service(services::event().into()),
            Event::Timer(timers::name(), leaseward_state::timer::TimerEvent::Paused),
            Event::MachineLabelled { machine: machine(), change: label_change() },
            Event::MaxTtlChanged { ttl_ms: 5 },
            Event::LeasesResumed { by_operator: true },
        ],
    ]
    .concat()
}

pub(crate) fn all_requests() -> Vec<RpcRequest> {
    let enrol = EnrolRequest {
        token: token_name(),
        secret: Secret("s".into()),
        name: machine(),
        role: Some(MachineRole::Member),
        public_key: vec![1],
        now: UnixMillis(2),
        dry_run: true,
    };
    let own = vec![
        RpcRequest::Authenticate(Secret("s".into())),
        RpcRequest::Enrol(Box::new(enrol)),
        RpcRequest::CheckIn { status: STATUS, known: Revision(1) },
        RpcRequest::AuthorityKey(Digest([4; 32])),
        RpcRequest::PlaintextCallers,
        RpcRequest::Announce { info: node_info(), admitted: true },
        RpcRequest::ServiceOrder { machine: machine(), service: services::name() },
        RpcRequest::Lease { lease: super::lease(), known: Some((Revision(1), Some(super::grant().token))) },
        RpcRequest::AwaitGrant(SessionId(1)),
        RpcRequest::SetHead(super::set()),
    ];
    let leasing = vec![
        RpcRequest::UsesDatabase,
        RpcRequest::DatabaseHealth,
        RpcRequest::Remaining(vec![SessionId(1)]),
        RpcRequest::Stats,
        RpcRequest::Poll(leaseward_state::service::ServicePoll(machine(), services::name()).into()),
        RpcRequest::Poll(TeardownPoll(machine(), "web".parse().expect("a name")).into()),
        RpcRequest::Poll(leaseward_state::standby::StandbyPoll(machine()).into()),
        RpcRequest::Poll(leaseward_state::service::ReplicaPoll(machine(), Revision(3)).into()),
        RpcRequest::Poll(KeysPoll { keys: KeyRange::prefix("a"), revision: 3 }.into()),
        RpcRequest::Poll(KeyChangesPoll { keys: KeyRange::one("a"), from: KeyCursor::after(3) }.into()),
        RpcRequest::Poll(
            leaseward_state::timer::TimerStopsPoll(SessionId(1), [(timers::name(), super::TOKEN)].into()).into(),
        ),
        RpcRequest::Poll(
            InputsPoll {
                set: "app".parse().expect("a name"),
                machine: Some(machine()),
                version: 2,
                reads: InputReads::everything(),
                seen: Some(3),
            }
            .into(),
        ),
        RpcRequest::Poll(leaseward_state::machine::NodeHealthPoll.into()),
        RpcRequest::Poll(leaseward_state::unit::UnitsPoll(machine()).into()),
        RpcRequest::Poll(leaseward_state::config::EarlierVersionPoll("app".parse().expect("a name"), 2).into()),
        RpcRequest::Idle(leaseward_raft::net::IdlePoll::View(machine(), Revision(0))),
        RpcRequest::Idle(leaseward_raft::net::IdlePoll::Certificate(STATUS, Revision(1))),
    ];
    [super::rpc_requests(), own, timers::queries().into_iter().map(RpcRequest::Timers).collect(), leasing].concat()
}

pub(crate) fn all_responses() -> Vec<RpcResponse> {
    let issued = Issued {
        role: MachineRole::Member,
        trust: Some(trust().into()),
        certificate: Some("c".into()),
        nodes: vec![node_info()],
    };
    let own = vec![
        RpcResponse::Issued(Box::new(issued)),
        RpcResponse::AuthorityKey(Secret("k".into())),
        RpcResponse::PlaintextCallers(vec!["c".into()]),
        RpcResponse::Address("a".into()),
        RpcResponse::ServiceOrder(Some(services::order().into())),
        RpcResponse::Lease(LeaseView { revision: Revision(1), grant: Some(super::grant()) }),
    ];
    let stats = RpcResponse::Stats { wall_ms: 1, fsync_p99_us: Some(2) };
    let remaining = RpcResponse::Remaining(vec![(SessionId(1), std::time::Duration::from_millis(1_500))]);
    [
        super::rpc_responses(),
        own,
        vec![
            RpcResponse::Timers(timers::responses().remove(0)),
            remaining,
            stats,
            RpcResponse::Polled(vec![0xf6].into()),
            RpcResponse::Busy(1_000),
        ],
    ]
    .concat()
}

fn instance_commands() -> Vec<Command> {
    use InstanceAction::{Create, Finish, Park, Remove, Unpark, Update};
    let (name, term) = (|| leaseward_state::ServerName::new("db").expect("a name"), leaseward_state::Term(2));
    let actions = [Create(vec![machine()]), Update(name()), Finish, Park(name()), Unpark(name()), Remove(name())];
    actions.map(|action| Command::from(InstanceCommand { server: name(), action, seen: Revision(3), term })).into()
}
