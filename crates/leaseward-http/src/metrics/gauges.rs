//! The metrics that a scrape reads from the node and from its copy of the state.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_core::internal::problems::{fit_counts, overdue_ms};
use leaseward_core::internal::{Authorities, certificate_expiries};
use leaseward_failover::{InstanceRollout, InstanceSet};
use leaseward_raft::Replica;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::config::SyncState;
use leaseward_state::notify::{Problem, Receiver};
use leaseward_state::propose::Propose;
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, MachineName, SetName, State as ClusterState};
use prometheus::IntCounterVec;

use super::Peers;
use super::page::{Page, counter};
use crate::model::{Leasing, NodeRole, ServicePhase};
use crate::service::model::ReplicaPhase;
use crate::{config, kv, server, service};

const SERVER_PHASES: &[&str] = &[
    "stopped",
    "unplaced",
    "ordered",
    "preparing",
    "starting",
    "running",
    "suspended",
    "unhealthy",
    "restarting",
    "stopping",
    "moving",
    "stuck",
    "fencing",
    "fenced",
    "failed",
];
const MEMBER_STATES: &[&str] =
    &["behind", "fetching", "on_disk", "draining", "applied", "rejected", "drifted", "disabled", "lost"];
const SERVICE_PHASES: [(ServicePhase, &str); 6] = [
    (ServicePhase::Inactive, "inactive"),
    (ServicePhase::Pending, "pending"),
    (ServicePhase::Activating, "activating"),
    (ServicePhase::Active, "active"),
    (ServicePhase::Deactivating, "deactivating"),
    (ServicePhase::Fencing, "fencing"),
];

const REPLICA_PHASES: [(ReplicaPhase, &str); 6] = [
    (ReplicaPhase::Primary, "primary"),
    (ReplicaPhase::Joining, "joining"),
    (ReplicaPhase::Following, "following"),
    (ReplicaPhase::Waiting, "waiting"),
    (ReplicaPhase::Failing, "failing"),
    (ReplicaPhase::Down, "down"),
];

/// Counts label values, with a zero for each known value that does not occur.
fn count<'a>(labels: &[&'a str], values: impl IntoIterator<Item = &'a str>) -> BTreeMap<[&'a str; 1], f64> {
    let mut counts: BTreeMap<_, _> = labels.iter().map(|value| ([*value], 0.0)).collect();
    values.into_iter().for_each(|value| *counts.entry([value]).or_default() += 1.0);
    counts
}

pub(super) fn node(page: &mut Page, replica: &Replica, state: &ClusterState, peers: &Peers) {
    let status = replica.status();
    let level = status.feature_level.to_string();
    let build = [([status.version.as_str(), level.as_str()], 1.0)];
    page.gauges("build_info", "The release that this node runs", ["version", "feature_level"], build);

    page.gauge("raft_term", "Current Raft term", status.term as f64);
    let is_leader = peers.has_leader && replica.leading().is_some();
    page.gauge("raft_is_leader", "Whether this node is the leader and in contact with a quorum", is_leader);
    let help = "Whether this node is in contact with a leader; if not, its cluster metrics may be stale";
    page.gauge("raft_has_leader", help, peers.has_leader);

    page.gauge("raft_applied_index", "Index of the last applied log entry", status.applied_index as f64);
    page.gauge("raft_last_index", "Index of the last log entry", status.last_index as f64);
    page.total("storage_log_syncs_total", "Number of log syncs to disk", status.log_syncs as f64);
    let waited = replica.log_sync_time().as_secs_f64();
    page.total("storage_log_sync_seconds_total", "Total time spent syncing the log", waited);

    page.gauge("wall_clock_seconds", "Wall clock of this node, as Unix time", (wall_millis() / 1_000) as f64);
    let offset = peers.clock_offset_ms.map(|ms| ([], ms as f64 / 1e3));
    page.gauges("clock_offset_seconds", "How far this node's wall clock is ahead of the leader's", [], offset);

    let voters = peers.nodes.iter().filter(|node| matches!(node.role, NodeRole::Leader | NodeRole::Voter));
    let voters = count(&["up", "down"], voters.map(|node| if node.up { "up" } else { "down" }));
    page.gauges("quorum_nodes", "Voters by whether they respond to this node and are in service", ["state"], voters);

    leasing(page, &crate::leasing::local(replica, state));
    certificates(page, replica, state, wall_millis());
    backups(page, replica);
}

fn backups(page: &mut Page, replica: &Replica) {
    let Some(report) = replica.local_health().backups else { return };
    let Some(every_ms) = report.every_ms else { return };
    page.gauge("backup_interval_seconds", "Time between this node's scheduled backups", every_ms as f64 / 1e3);
    let newest = report.files.first().map_or(0, |file| file.at.0 / 1_000);
    page.gauge("backup_timestamp_seconds", "When its newest backup was taken, as Unix time; 0 if none", newest as f64);
    let bytes: u64 = report.files.iter().map(|file| file.bytes).sum();
    page.gauge("backup_bytes", "Total size of its backups", bytes as f64);
}

fn leasing(page: &mut Page, leasing: &Leasing) {
    page.gauge("quorum_nodes_needed", "Voters that must be up to commit", leasing.voters_needed as f64);
    page.gauges("leasing_info", "The leasing backend", ["backend"], [([leasing.backend.as_str()], 1.0)]);
    if leasing.database.is_none() {
        return;
    }
    page.gauge("database_up", "Whether this node can use the leasing database", leasing.problem.is_none());
    let has_stopped = leasing.problem.as_ref().is_some_and(|problem| problem.code == Code::DatabaseLostCommits);
    let help = "Whether this node has stopped because the database may have lost commits";
    page.gauge("database_needs_recovery", help, has_stopped);
    page.gauge("database_warnings", "Settings that put commits or servers at risk", leasing.warnings.len() as f64);
    let survived = leasing.survived_outage_ms.map(|ms| ([], ms as f64 / 1e3));
    page.gauges("database_survived_outage_seconds", "Longest database outage that stops no server", [], survived);
}

pub(super) fn cluster(page: &mut Page, state: &ClusterState) {
    page.gauge("revision", "The revision of this node's state", state.revision().0 as f64);
    page.gauge("sessions", "Open sessions", state.sessions().count() as f64);
    let leases = state.leases().map(|(_, lease)| if lease.grant().is_some() { "held" } else { "delayed" });
    page.gauges("leases", "Leases by state", ["state"], count(&["held", "delayed"], leases));
    let machines = state.machines().map(|(_, machine)| machine.session.map_or("lost", |_| "connected"));
    page.gauges("machines", "Machines by state", ["state"], count(&["connected", "lost"], machines));

    let problems = state
        .network_reports()
        .map(|(machine, report)| state.service_faults(machine, report).len() + report.alerts.len());
    let help = "Faulty service links, address conflicts and flushed network fences";
    page.gauge("network_problems", help, problems.sum::<usize>() as f64);
    page.gauge("answers_kept", "Responses cached to deduplicate retries", state.answers_kept() as f64);
    page.gauge("events_kept", "Events in the event history", state.events_kept() as f64);

    servers(page, state);
    timers(page, state, wall_millis());
    config(page, state);
    keys(page, state);
    receivers(page, state);
}

pub(super) fn problems(page: &mut Page, problems: &[Problem]) {
    let severities = count(&["critical", "warning", "info"], problems.iter().map(|it| it.severity.as_str()));
    page.gauges("problems", "Current problems by severity", ["severity"], severities);
    let objects: Vec<_> = problems.iter().map(Problem::object).collect();
    let starts = problems.iter().zip(&objects).map(|(it, object)| {
        ([it.kind.as_str(), object, &it.place, it.severity.as_str()], (it.since.unwrap_or_default().0 / 1_000) as f64)
    });
    let labels = ["problem", "object", "place", "severity"];
    page.gauges("problem_start_time_seconds", "When a current problem began, as Unix time", labels, starts);
}

fn receivers(page: &mut Page, state: &ClusterState) {
    let mut add_family = |name, help, value: &dyn Fn(&Receiver) -> u64| {
        page.gauges(
            name,
            help,
            ["receiver"],
            state.receivers().map(|(name, receiver)| ([name.as_str()], value(receiver) as f64)),
        );
    };
    add_family("receiver_failing", "Whether the last attempt to notify the receiver failed", &|receiver| {
        receiver.failure.is_some().into()
    });
    add_family("notifications_pending", "Notifications in the receiver's backlog", &Receiver::pending);

    let mut total = |name, help, value: &dyn Fn(&Receiver) -> u64| {
        let totals: IntCounterVec = counter(name, help, &["receiver"]);
        state
            .receivers()
            .for_each(|(name, receiver)| totals.with_label_values(&[name.as_str()]).inc_by(value(receiver)));
        page.collect(&totals);
    };
    total("notifications_delivered_total", "Notifications that the receiver confirmed", &|receiver| receiver.delivered);
    total(
        "notifications_dropped_total",
        "Notifications dropped from a full backlog, or always refused",
        &Receiver::dropped,
    );
}

fn keys(page: &mut Page, state: &ClusterState) {
    let status = kv::view::status(state);
    for (name, help, value) in [
        ("kv_keys", "Keys in the key-value store", status.keys),
        ("kv_leases", "Leases of etcd clients", status.leases),
        ("kv_bytes", "Size of the keys and their values, with overhead", status.bytes),
        ("kv_quota_bytes", "Size above which the store refuses to grow", status.quota_bytes),
        ("kv_history_bytes", "Size of the store's history", status.history_bytes),
        ("kv_revision", "The store's revision", status.revision.0),
        ("kv_compact_revision", "The revision before which the history is compacted", status.compact_revision.0),
    ] {
        page.gauge(name, help, value as f64);
    }
}

fn servers(page: &mut Page, state: &ClusterState) {
    let phases = state.servers().map(|(name, server)| server::view::label(state, name, server));
    page.gauges("servers", "Servers by phase", ["phase"], count(SERVER_PHASES, phases));
    page.gauge(
        "servers_misplaced",
        "Running servers that violate a placement rule",
        state.misplacements().len() as f64,
    );
    let servers = state.servers().flat_map(|(name, server)| {
        let current = server::view::label(state, name, server);
        SERVER_PHASES.iter().map(move |phase| ([name.as_str(), *phase], f64::from(*phase == current)))
    });
    page.gauges("server_state", "Whether the server is in this phase", ["server", "state"], servers);

    let sets: Vec<_> = InstanceSet::all(state).collect();
    let mut add_family = |name, help, value: &dyn Fn(&InstanceSet<'_>) -> usize| {
        page.gauges(name, help, ["server"], sets.iter().map(|set| ([set.name.as_str()], value(set) as f64)));
    };
    add_family("server_instances", "Instances of the per-machine server", &|set| set.rows.len());
    add_family("server_instances_outdated", "Instances that wait for an update", &|set| {
        set.rows.iter().filter(|(.., instance)| instance.status.is_outdated).count()
    });
    add_family("server_rollout_halted", "Whether the rollout needs an operator", &|set| {
        matches!(set.rollout(), InstanceRollout::Halted(_) | InstanceRollout::Blocked(_)).into()
    });

    let standbys = fit_counts(state).into_iter().map(|(name, fit)| ([name.as_str()], fit as f64));
    page.gauges(
        "server_fit_standbys",
        "Machines that could take over a server with a standby check",
        ["server"],
        standbys,
    );

    let services = state.services().flat_map(|(name, service)| {
        let (current, _) = service::view::status(state, name, service);
        SERVICE_PHASES.map(|(phase, label)| ([name.as_str(), label], f64::from(phase == current)))
    });
    page.gauges("service_state", "Whether the service is in this phase", ["service", "state"], services);
    replicas(page, state);
}

fn replicas(page: &mut Page, state: &ClusterState) {
    let names = state.services().map(|(name, _)| name).filter(|name| state.replication(name).is_some());
    let services: Vec<_> = names.map(|name| (name.as_str(), service::replicas::replicas(state, name))).collect();
    let following = services.iter().map(|(name, replicas)| {
        ([*name], replicas.iter().filter(|it| it.phase == ReplicaPhase::Following).count() as f64)
    });
    page.gauges("service_replicas_following", "Replicas that follow the service's primary", ["service"], following);

    let all = || services.iter().flat_map(|(name, replicas)| replicas.iter().map(move |it| (*name, it)));
    let phases = all().flat_map(|(name, it)| {
        REPLICA_PHASES.map(|(phase, label)| ([name, it.server.as_str(), label], f64::from(phase == it.phase)))
    });
    page.gauges(
        "service_replica_state",
        "Whether the replica is in this phase",
        ["service", "server", "state"],
        phases,
    );
    let lags = all().filter_map(|(name, it)| Some(([name, it.server.as_str()], it.lag? as f64)));
    page.gauges("service_replica_lag", "The lag that the follower's check printed", ["service", "server"], lags);
}

fn timers(page: &mut Page, state: &ClusterState, now_ms: u64) {
    let mut add_family = |name, help, value: &dyn Fn(&leaseward_state::timer::Timer) -> f64| {
        page.gauges(name, help, ["timer"], state.timers().map(|(name, timer)| ([name.as_str()], value(timer))));
    };
    add_family("timer_paused", "Whether the timer is paused", &|timer| timer.paused.into());
    add_family("timer_running", "Whether an attempt is in progress", &|timer| timer.running().is_some().into());
    add_family("timer_failing", "Whether the last finished run did not succeed", &|timer| timer.failing.into());
    let overdue =
        state.timers().map(|(name, timer)| ([name.as_str()], overdue_ms(state, name, timer, now_ms) as f64 / 1e3));
    page.gauges(
        "timer_overdue_seconds",
        "How long a run has been due while no attempt is in progress",
        ["timer"],
        overdue,
    );
}

fn certificates(page: &mut Page, replica: &Replica, state: &ClusterState, now_ms: u64) {
    let expiries = certificate_expiries(state);
    // Of two CAs with one name, the earlier expiry stays.
    let cas: BTreeMap<_, _> =
        Authorities::of(replica, state).all().into_iter().rev().map(|ca| (ca.subject, ca.expires.0)).collect();
    let until = |ms: u64| (ms as f64 - now_ms as f64) / 1e3;
    let left = cas.iter().map(|(subject, ms)| ([subject.as_str()], until(*ms)));
    page.gauges("ca_expiry_seconds", "Time until the CA certificate expires", ["subject"], left);
    let leasing = replica.leasing();
    if leasing.database.is_some() {
        let help = "Time until a certificate of the connection to the database expires";
        page.gauges("database_cert_expiry_seconds", help, [], leasing.certificate_expires.map(|at| ([], until(at.0))));
    }
    let first = expiries.values().chain(cas.values()).min().map(|ms| ([], (ms / 1_000) as f64));
    let help = "Earliest expiry of any machine's or CA's certificate, as Unix time";
    page.gauges("certificate_expiry_timestamp_seconds", help, [], first);
    let left = expiries.into_iter().map(|(name, ms)| ([name], until(ms)));
    page.gauges("cert_expiry_seconds", "Time until the machine's certificate expires", ["name"], left);
}

fn config(page: &mut Page, state: &ClusterState) {
    page.gauge("config_sets", "Config sets", state.sets().count() as f64);
    let versions = state.sets().map(|(name, set)| ([name.as_str()], set.head as f64));
    page.gauges("config_version", "Newest version of each config set", ["set"], versions);
    let members = state.sets().flat_map(|(name, set)| {
        let states = state.members_of(name, set).map(|(at, machine)| {
            let member = config::view::member(state, name, set, at, machine);
            if member.connected { member.phase.as_str() } else { "lost" }
        });
        count(MEMBER_STATES, states).into_iter().map(move |([state], count)| ([name.as_str(), state], count))
    });
    let help = "Members of each config set by sync state; lost means disconnected";
    page.gauges("config_members", help, ["set", "state"], members);
    let slowest =
        state.sets().filter_map(|(name, set)| Some(([name.as_str()], synced_within(state, name, set)?.as_secs_f64())));
    let help = "Time from publishing the newest version to the last member report of applying it, including after \
        a repair";
    page.gauges("config_sync_seconds", help, ["set"], slowest);
}

/// Returns how long the slowest member took to get the newest version; `None` while no member has it.
fn synced_within(state: &ClusterState, name: &SetName, set: &ConfigSet) -> Option<Duration> {
    let newest = set.newest()?;
    let sync_time = |machine: &MachineName| {
        let sync = state.sync(name, machine)?;
        let is_applied = sync.applied == newest.number && matches!(sync.state, SyncState::Applied);
        is_applied.then(|| {
            Duration::from_millis(
                state.age_ms(newest.at, newest.revision).saturating_sub(state.age_ms(sync.at, sync.reported)),
            )
        })
    };
    state.members_of(name, set).filter_map(|(machine, _)| sync_time(machine)).max()
}
