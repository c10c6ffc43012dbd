//! Explains the status of a server, lease, node or config set. Pure: the inputs are the state, its events and the
//! nodes' status responses.
//!
//! Invariant: an explanation states only what those inputs show. It does not guess values that only the leader's clock
//! knows, such as the remaining grace period, or anything that a machine never reported.

use leaseward_failover::placement::{Choice, Load, Ranking, rank};
use leaseward_failover::plan::waits;
use leaseward_state::lease::LeaseState;
use leaseward_state::server::{Cause, Expired, Placement, Readiness, Server, ServerStatus, Wanted};
use leaseward_state::session::Owner;
use leaseward_state::state::ConfigSet;
use leaseward_state::{LeaseName, MachineName, ServerName, SetName, State};
use leaseward_sync::rollout::waits_for;

use crate::limits::EXPLAINED_EVENTS;
use crate::model::{Duration, Explanation, Fact, Hint, Leasing, MemberSync, Node, NodeRole, SyncPhase, Time};
use crate::view::describe::{describe, proof};
use crate::view::{self, Remaining};

fn begin(state: &State, kind: &str, name: &str, sentence: String) -> Explanation {
    let concerns = |found: &(String, &'static str)| {
        (found.1 == kind && found.0 == name)
            || (found.1 == "lease" && kind == "server" && found.0 == format!("server/{name}"))
    };
    let mut events: Vec<_> = state
        .ledger()
        .rev()
        .filter(|recorded| concerns(&(recorded.event.subject(), recorded.event.kind())))
        .take(EXPLAINED_EVENTS)
        .map(describe)
        .collect();
    events.reverse();
    Explanation {
        name: format!("{kind}/{name}"),
        revision: state.revision().into(),
        sentence,
        because: Vec::new(),
        facts: Vec::new(),
        hints: Vec::new(),
        events,
    }
}

impl Explanation {
    fn because(&mut self, why: impl Into<String>) {
        self.because.push(why.into());
    }

    fn fact(&mut self, subject: impl ToString, text: impl Into<String>) {
        self.facts.push(Fact { subject: subject.to_string(), text: text.into() });
    }

    fn hint(&mut self, command: impl Into<String>, why: &str) {
        self.hints.push(Hint { command: command.into(), why: why.to_owned() });
    }
}

/// Explains a server: why it is where it is, or why it does not run.
pub(crate) fn server(state: &State, name: &ServerName, server: &Server, leader: Option<&str>) -> Explanation {
    let ranking = rank(state, &Load::of(state), name, server);
    let (choice, wait) = (&ranking.choice, waits(state).remove(name));
    let mut says = begin(state, "server", name.as_str(), sentence(name, server, choice));
    match &server.placement {
        Placement::Assigned(assignment) => {
            says.because(match assignment.cause {
                Cause::Started => "the server was started by an operator, or for the first time",
                Cause::MachineLost => "the session of its previous machine expired",
                Cause::MachineRestarted => "the agent on its machine restarted",
                Cause::Crashed => "the server failed on its previous machine",
                Cause::Moved => "an operator moved the server",
                Cause::Restarted => "an operator restarted the server",
                Cause::Drained => "its previous machine was drained",
                Cause::FailedBack => "its first candidate was available long enough for failback",
                Cause::RolledBack => "the server failed to start on the target of a move",
                Cause::NetworkLost => "its previous machine lost a service network",
                Cause::Grouped => "the server moved with its group",
                Cause::Dependency => "a server that it starts after was interrupted",
            });
            match &assignment.status {
                ServerStatus::Unhealthy { why, .. } => says.because(format!("health check failed: {why}")),
                ServerStatus::Restarting { why } => says.because(format!("the process ended: {why}")),
                ServerStatus::Stuck { why, .. } => says.because(why.as_str()),
                _ => {}
            }
            let cordon = state.machine(&assignment.machine).and_then(|machine| machine.cordoned.as_ref());
            if let Some((machine, link)) = view::link_outage(state, server) {
                says.because(format!("clients may not reach it on {machine}: {link}"));
            }
            match wait {
                Some(why) if server.is_staying() && cordon.is_some_and(|cordon| cordon.drains) => {
                    says.because(format!("{} is draining, but the server cannot move: {why}", assignment.machine));
                }
                Some(why) => says.because(why),
                None => {}
            }
            if assignment.restarts > 0 {
                says.because(format!("in-place restarts under this token: {}", assignment.restarts));
            }
        }
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => {
            says.because("an operator stopped the server");
        }
        Placement::Unplaced { .. } => match wait {
            // A pause and the unfit machines are listed below.
            Some(why) if leader.is_some() && state.pause_of(server).is_none() && !choice.fit.is_empty() => {
                says.because(why);
            }
            _ => unplaced(&mut says, choice, leader),
        },
        Placement::Expired(expired) => ended(&mut says, server, expired, leader),
        Placement::Failed { why } => says.because(why.as_str()),
    }
    suspicion(&mut says, state, server);
    if let Some(pause) = state.pause_of(server) {
        let until = pause.until.map_or_else(String::new, |until| format!(" until {}", Time::from(until)));
        says.because(format!("the server is paused{until}, so it is not started, restarted or moved: {}", pause.why));
        match server.paused {
            Some(_) => says.hint(format!("leaseward server resume {name}"), "resume the server"),
            None => says.hint("leaseward maintenance off", "end cluster-wide maintenance"),
        }
    }
    for failure in server.failures.iter().rev().take(EXPLAINED_EVENTS).rev() {
        let text = format!(
            "{} at {} under token {}, attempt {}: {}",
            if failure.machine_lost { "lost with the machine" } else { "failed" },
            Time::from(failure.at),
            failure.token,
            failure.attempt,
            failure.why
        );
        says.fact(&failure.machine, text);
    }
    relations(&mut says, state, name, server);
    places(&mut says, server, &ranking);
    server_hints(&mut says, state, name, server, choice);
    says
}

fn sentence(name: &ServerName, server: &Server, choice: &Choice) -> String {
    match &server.placement {
        Placement::Assigned(at) if server.wanted == Wanted::Stopped => {
            format!("{name} is being stopped on {}, where it has token {}.", at.machine, at.token)
        }
        Placement::Assigned(at) => {
            let (machine, token, since) = (&at.machine, at.token, Time::from(at.at));
            match (&at.moving, &at.status) {
                (Some(to), _) if to.machine == *machine => format!("{name} is being restarted on {machine}."),
                (Some(to), _) => {
                    format!("{name} is moving from {machine} to {}: it stops first, then starts there.", to.machine)
                }
                (None, ServerStatus::Ordered) => {
                    format!(
                        "{name} was assigned to {machine} at {since}, token {token}; {machine} has not reported yet."
                    )
                }
                (None, ServerStatus::Starting { pid }) => {
                    format!(
                        "{name} is starting on {machine}, token {token}: process {pid} has not passed its check yet."
                    )
                }
                (None, ServerStatus::Running { .. }) => {
                    format!("{name} runs on {machine}, assigned at {since}, token {token}.")
                }
                (None, ServerStatus::Unhealthy { .. }) => {
                    format!(
                        "{name} is UNHEALTHY on {machine}, token {token}: its process is alive, but its checks fail."
                    )
                }
                (None, ServerStatus::Restarting { .. }) => {
                    format!("{name} ended on {machine}, token {token}, and is being restarted there.")
                }
                (None, ServerStatus::Preparing { step }) => {
                    format!("{name} is being prepared on {machine}, token {token}: {step}.")
                }
                (None, status @ ServerStatus::Stuck { step, .. }) if view::is_stuck(status) => {
                    format!("{name} has exited, but cleanup is STUCK on {machine}, token {token}: {step}.")
                }
                (None, ServerStatus::Stopping | ServerStatus::Stuck { .. }) => {
                    format!("{name} is stopping on {machine}, token {token}.")
                }
            }
        }
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => format!("{name} is stopped."),
        Placement::Unplaced { .. } if choice.fit.is_empty() => {
            format!("{name} should be running but is UNPLACED: no machine is eligible.")
        }
        Placement::Unplaced { .. } => format!("{name} should be running and is waiting for placement."),
        Placement::Expired(expired) if expired.fence.is_some() => {
            format!("{name} is not running: its instance on {} is fenced.", expired.machine)
        }
        Placement::Expired(expired) => format!(
            "{name} is WAITING for fencing: the session of {} ended, and the instance there is not proven dead yet.",
            expired.machine
        ),
        Placement::Failed { .. } => format!("{name} has FAILED and will not be retried until you act."),
    }
}

fn unplaced(says: &mut Explanation, choice: &Choice, leader: Option<&str>) {
    match (choice.fit.first(), leader) {
        (_, None) => says.because("the responding node knows of no leader, and only the leader places servers"),
        (Some(first), Some(leader)) => {
            says.because(format!("leader {leader} will place the server; {first} is the first choice"));
        }
        (None, Some(_)) if choice.unfit.is_empty() => says.because("no machines are available"),
        (None, Some(_)) => {}
    }
}

fn ended(says: &mut Explanation, server: &Server, expired: &Expired, leader: Option<&str>) {
    says.because(match expired.cause {
        Cause::MachineRestarted => format!("the agent on {} restarted", expired.machine),
        _ => format!("the session of {} ended at revision {}", expired.machine, expired.since),
    });
    if leader.is_none() {
        says.because("the responding node knows of no leader, and only the leader places servers");
    }
    if let Some(how) = &expired.fence {
        return says.because(format!("proof that the instance is dead: {}", proof(how)));
    }
    match server.spec.effective_grace_ms(expired.earned) {
        Some(grace) => says.because(format!(
            "without proof, the leader considers the instance dead {} after it saw the session end",
            Duration::from_millis(expired.wait_ms + grace)
        )),
        None => says.because(format!(
            "{} has fence level {}, which gives this server no default grace period, and `grace` is not set: its agent must \
             reconnect and prove that the instance is dead",
            expired.machine, expired.earned.level
        )),
    }
}

/// Its machine is not heard: since when, and who makes ready.
fn suspicion(says: &mut Explanation, state: &State, server: &Server) {
    let Some(at) = server.assignment() else { return };
    if let Some(since) = state.machine(&at.machine).and_then(|machine| machine.suspected) {
        says.because(format!(
            "{} had missed two renewals by {}; it keeps the lease until its session expires",
            at.machine,
            Time::from(since)
        ));
    }
    match server.heir().map(|heir| (&heir.machine, &heir.readiness)) {
        Some((heir, Readiness::Preparing)) => says.because(format!("{heir} is preparing to take over")),
        Some((heir, Readiness::Ready)) => says.because(format!("{heir} is ready to take over")),
        Some((heir, Readiness::Lacking(what))) => says.because(format!("{heir} cannot take over: {what}")),
        None => {}
    }
}

/// Lists the related servers, and the network alerts of the server's machine.
fn relations(says: &mut Explanation, state: &State, name: &ServerName, server: &Server) {
    let related = [
        ("shares its machine", state.group(name)),
        ("starts before it", state.prerequisites(name)),
        ("starts after it", state.dependents(name)),
    ];
    for (relation, others) in related {
        for (other, found) in others.into_iter().filter(|(other, _)| *other != name) {
            let place = found.assignment().map_or_else(String::new, |at| format!(" on {}", at.machine));
            says.fact(other, format!("{relation}; {}{place}", view::phase(found).as_str()));
        }
    }
    if let Some(other) = state.start_blocker(name).filter(|_| server.assignment().is_none()) {
        says.hint(format!("leaseward explain server/{other}"), "see why this prerequisite is not running");
    }
    let at = server.assignment().map(|at| &at.machine).filter(|_| !server.spec.addresses.is_empty());
    if let Some((machine, report)) = state.network_reports().find(|(machine, _)| Some(*machine) == at) {
        report.alerts.iter().for_each(|alert| says.fact(machine, alert));
    }
}

/// What each machine is to the server.
fn places(says: &mut Explanation, server: &Server, ranking: &Ranking) {
    let choice = &ranking.choice;
    let runs_at = match &server.placement {
        Placement::Assigned(assignment) => Some(&assignment.machine),
        _ => None,
    };
    for machine in choice.fit.iter().filter(|machine| Some(*machine) != runs_at) {
        if !choice.unfit.contains_key(machine) {
            says.fact(machine, "eligible");
        }
    }
    for (machine, why) in ranking.reasons().filter(|(machine, _)| Some(*machine) != runs_at) {
        says.fact(machine, format!("not eligible: {why}"));
    }
}

fn server_hints(says: &mut Explanation, state: &State, name: &ServerName, server: &Server, choice: &Choice) {
    match &server.placement {
        Placement::Failed { .. } => {
            says.hint(format!("leaseward server start {name}"), "clear its failures and retry");
        }
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => {
            says.hint(format!("leaseward server start {name}"), "start the server");
        }
        Placement::Unplaced { .. } => {
            for (machine, why) in &choice.unfit {
                if matches!(why, leaseward_failover::placement::Unfit::Cordoned(_))
                    && state.machine(machine).is_some_and(|machine| machine.cordoned.is_some())
                {
                    says.hint(format!("leaseward machine resume {machine}"), "allow servers on the machine again");
                }
            }
            says.hint("leaseward machine ls -o wide", "list the machines");
        }
        Placement::Expired(expired) => {
            says.hint(format!("leaseward machine get {}", expired.machine), "check whether its agent reconnected");
        }
        Placement::Assigned(_) => {}
    }
    says.hint(format!("leaseward events --for server/{name}"), "show the server's events");
}

/// Explains a lease: who has it, who waits, and why nobody may have it.
pub(crate) fn lease(state: &State, remaining: &Remaining, name: &LeaseName) -> Explanation {
    let Some(found) = state.lease(name) else {
        let mut says = begin(state, "lease", name.as_str(), format!("{name} is free."));
        says.because("the lease has no holder, no waiters and no lock delay");
        return says;
    };
    let shown = view::lease(state, remaining, name, found);
    let holder = shown.holder.clone().unwrap_or_default();
    let mut says = match &found.state {
        LeaseState::Held(grant) => {
            let since = Time::from(grant.at);
            let sentence = format!("{name} is held by {holder} since {since}, token {}.", grant.token);
            let mut says = begin(state, "lease", name.as_str(), sentence);
            if let Some(session) = state.session(grant.session) {
                let whose = match &session.owner {
                    Owner::Machine(machine) => format!("machine {machine}"),
                    Owner::Client(client) => format!("client {client}"),
                };
                let ttl = Duration::from_millis(session.ttl_ms);
                says.because(format!("session {} of {whose} is open; its time to live is {ttl}", session.id));
            }
            if let Some(left) = shown.remaining {
                says.because(format!("unless renewed, the session expires in {left}"));
            }
            says
        }
        LeaseState::Delayed { token, delay_ms } => {
            let sentence = format!("{name} has no holder, but cannot be acquired yet.");
            let mut says = begin(state, "lease", name.as_str(), sentence);
            says.because(format!("the grant with token {token} ended without a release"));
            match delay_ms {
                0 if state.service_of(name).is_some() => says.because("the service's host must first be proven dead"),
                0 => says.because("the lease belongs to a server whose last instance must first be proven dead"),
                delay => says.because(format!(
                    "the leader waits {} before granting the lease again",
                    Duration::from_millis(*delay)
                )),
            }
            says
        }
    };
    for (i, waiter) in found.waiters.iter().enumerate() {
        let text = format!("waiting since revision {}, position {} in the queue", waiter.queued, i + 1);
        says.fact(&waiter.holder, text);
    }
    if let Some(service) = state.service_of(name) {
        says.hint(format!("leaseward service get {service}"), "show the lease's service");
        return says;
    }
    match name.as_str().strip_prefix("server/") {
        Some(server) => says.hint(format!("leaseward explain server/{server}"), "explain the lease's server"),
        None if found.grant().is_some() => {
            says.hint(
                format!("leaseward lease revoke {name}"),
                "revoke the lease; the next holder must wait out the current holder's time to live",
            );
        }
        None => {}
    }
    says
}

/// Explains a node by how it and the others answered just now.
pub(crate) fn node(
    state: &State,
    nodes: &[Node],
    node: &Node,
    asked_by: &str,
    leader: Option<&str>,
    leasing: &Leasing,
) -> Explanation {
    let name = &node.name;
    let role = match node.role {
        NodeRole::Leader => "is the leader",
        NodeRole::Voter => "is a voter",
        NodeRole::Standby if leasing.database.is_some() => "becomes a voter once it has caught up",
        NodeRole::Standby => {
            "is a standby: it replicates everything, and becomes a voter to replace a lost one or to make the \
             voter count odd"
        }
        NodeRole::Learner => "is a learner: it stores the log and never votes",
    };
    let sentence = match (&node.quarantined, node.up) {
        (Some(_), _) => format!("{name} is running but OUT OF SERVICE."),
        (None, true) => format!("{name} is up and {role}."),
        (None, false) => format!("{name} is UNREACHABLE."),
    };
    let mut says = begin(state, "node", name, sentence);
    match &node.quarantined {
        Some(why) => says.because(why.as_str()),
        None if !node.up => {
            says.because(format!("{asked_by} failed to get its status from {}", node.peer_address));
            if let Some(why) = &node.instead {
                says.because(format!("another node responds at that address: {why}"));
                says.because(
                    "if its disk was wiped, the node started a new cluster: restart it with `cluster.replace = true`",
                );
            }
        }
        None => {}
    }
    match node.lag {
        Some(0) => says.because("the node has every entry of the leader's log"),
        Some(lag) => says.because(format!("the node is {lag} entries behind the leader's log")),
        None => {}
    }
    let votes = |node: &Node| matches!(node.role, NodeRole::Leader | NodeRole::Voter);
    let voters: Vec<_> = nodes.iter().filter(|node| votes(node)).collect();
    let (all, up) = (voters.len(), voters.iter().filter(|node| node.up).count());
    let (needed, is_raft) = (leasing.voters_needed, leasing.database.is_none());
    let rule =
        if is_raft { format!("a quorum needs {needed}") } else { "one that can use the database is enough".to_owned() };
    says.because(format!("{up} of {all} voters are up; {rule}"));
    if let Some(problem) = leasing.node_problems.get(name) {
        says.because(format!("the node cannot use the database: {}", problem.detail));
        says.hint(format!("leaseward explain {}", problem.code), "see what to do about the database");
    }
    if leader.is_none() {
        says.because(format!("{asked_by} knows of no leader"));
    }
    for other in nodes.iter().filter(|other| other.id != node.id) {
        let state = if other.up { "up" } else { "down" };
        let role = match other.role {
            NodeRole::Leader => "leader",
            NodeRole::Voter => "voter",
            NodeRole::Standby => "standby",
            NodeRole::Learner => "learner",
        };
        says.fact(&other.name, format!("{role}, {state}"));
    }
    let has_quorum = up >= needed;
    if !node.up && has_quorum {
        says.hint(format!("leaseward node rm {name}"), "remove the node if it is permanently lost");
    }
    if !has_quorum && is_raft {
        says.because(
            "without a quorum nothing can change, not even membership: restart the voters that are down, with \
             their data",
        );
        says.hint("leaseward backup restore --help", "restore a backup if their disks are permanently lost");
    }
    if !node.up && votes(node) && has_quorum && is_raft {
        says.because(format!(
            "after {} without contact the node loses its vote: a standby replaces it, or the other voters continue \
             without it",
            Duration::from_millis(state.policy().voter_silence_ms)
        ));
    }
    if node.quarantined.is_some() && !leasing.node_problems.contains_key(name) {
        says.hint("leaseward explain LW0603", "see how to bring the node back");
    }
    says.hint("leaseward node ls -o wide", "list all nodes");
    says
}

/// Explains a config set: who has its newest version, and why others do not.
pub(crate) fn config(state: &State, name: &SetName) -> Option<Explanation> {
    let set = state.set(name)?;
    let members: Vec<MemberSync> =
        state.members_of(name, set).map(|(at, machine)| view::member(state, name, set, at, machine)).collect();
    let is_live = |member: &&MemberSync| matches!(member.phase, SyncPhase::Applied | SyncPhase::Disabled);
    let applied = members.iter().filter(is_live).filter(|member| member.applied == set.head).count();
    let sentence = match (applied, members.len()) {
        _ if set.head == 0 => format!("{name} has no version yet."),
        (_, 0) => format!("{name} v{} has no members: no machine has the required labels.", set.head),
        (applied, all) if applied == all => format!("{name} v{} is live on all {all} members.", set.head),
        (applied, all) => format!("{name} v{} is live on {applied} of {all} members.", set.head),
    };
    let mut says = begin(state, "config", name.as_str(), sentence);
    if let Some(newest) = set.newest() {
        let message = if newest.message.is_empty() { String::new() } else { format!(" (\"{}\")", newest.message) };
        says.because(format!("{} published v{} at {}{message}", newest.author, newest.number, Time::from(newest.at)));
    }
    if let Some(rollout) = &set.rollout {
        let is_member = |machine: &&MachineName| members.iter().any(|member| member.machine == machine.as_str());
        let (turn, all) = (rollout.released.iter().filter(is_member).count(), members.len());
        says.because(format!("v{} is rolling out: released to {turn} of {all} members so far", rollout.version));
        let abort = |says: &mut Explanation| {
            if rollout.base != 0 {
                says.hint(format!("leaseward config rollout {name} abort"), "roll back all members");
            }
        };
        if members.is_empty() {
            says.hint(
                format!("leaseward config rollout {name} finish"),
                "release the version to programs, if the set needs no members",
            );
        }
        if let Some(why) = &rollout.halted {
            says.because(format!("the rollout is halted: {why}"));
            says.hint(format!("leaseward config rollout {name} resume"), "continue, skipping the members that failed");
            abort(&mut says);
        } else {
            for machine in waits_for(state, name, set, rollout) {
                if state.machine(&machine).is_some_and(|machine| machine.session.is_some()) {
                    says.because(format!("the rollout is waiting for {machine}"));
                } else {
                    says.because(format!(
                        "the rollout is blocked: {machine} was among the first to get the version and was then lost"
                    ));
                    let aside = format!("leaseward config pin {name} --machine {machine} --as-is -m \"lost\"");
                    says.hint(aside, "continue the stepwise rollout without that member");
                    abort(&mut says);
                }
            }
        }
    }
    for (machine, pin) in &set.pins {
        let who = machine.as_ref().map_or("every member".to_owned(), ToString::to_string);
        let place = pin.version.map_or("its current files".to_owned(), |version| format!("v{version}"));
        let why = if pin.why.is_empty() { String::new() } else { format!(": {}", pin.why) };
        says.because(format!("{} pinned {who} to {place}{why}", pin.by));
    }
    for member in members.iter().filter(|member| member.phase != SyncPhase::Applied) {
        says.fact(&member.machine, member_text(member));
    }
    for (session, sync) in state.programs_of(name) {
        let program = view::program(state, set, session, sync);
        if let (Some(version), Some(why)) = (program.version, &program.why) {
            says.fact(&program.name, format!("program using v{}; rejected v{version}: {why}", program.applied));
        }
    }
    if members.iter().any(|member| member.phase == SyncPhase::Rejected && member.connected) {
        says.hint(format!("leaseward config sync {name}"), "retry after fixing the cause");
    }
    if let Some(good) = accepted_before(set, &members) {
        says.hint(format!("leaseward config rollback {name} --to {good}"), "roll back to the last accepted version");
    }
    says.hint(format!("leaseward config monitor {name}"), "show every member");
    Some(says)
}

/// Returns the newest version that members who refuse one have live instead, if it can be brought back: none in between was
/// accepted by them.
fn accepted_before(set: &ConfigSet, members: &[MemberSync]) -> Option<u64> {
    let refusing = members.iter().filter(|member| member.phase == SyncPhase::Rejected);
    let is_good =
        |version: &u64| *version < set.head && set.versions.contains_key(version) && !set.bad.contains_key(version);
    refusing.map(|member| member.applied).filter(is_good).max()
}

fn member_text(member: &MemberSync) -> String {
    let version = member.version.map_or_else(String::new, |version| format!(" v{version}"));
    let gone = if member.connected { "" } else { "; its agent is not connected" };
    let applied = match member.applied {
        0 => "no version is live".to_owned(),
        applied => format!("v{applied} is live"),
    };
    if let Some(running) = &member.running {
        let (what, command, timeout) = (&running.what, &running.command, running.timeout);
        return format!(
            "running the {what} of{version} for {} (timeout {timeout}): {command}; {applied}{gone}",
            running.lasting
        );
    }
    let text = match member.phase {
        SyncPhase::Behind if member.at.is_none() => "never reported".to_owned(),
        SyncPhase::Behind => member.why.as_ref().map_or_else(|| "is behind".into(), |why| format!("is behind: {why}")),
        SyncPhase::Fetching => format!("fetching{version}"),
        SyncPhase::OnDisk => format!("has{version} on disk, not yet live"),
        SyncPhase::Applied => "applied".into(),
        SyncPhase::Rejected => format!("rejected{version}: {}", member.why.as_deref().unwrap_or("no reason given")),
        SyncPhase::Drifted => format!("drifted: {}", member.why.as_deref().unwrap_or_default()),
        SyncPhase::Draining => "draining from the load balancer".into(),
        SyncPhase::Disabled => "disabled by an operator".into(),
    };
    format!("{text}; {applied}{gone}")
}
