//! Decides what the agent does with its servers. Pure: orders, renewals, events and time go in, and effects come out.
//!
//! Invariants, each with the mutant that the simulation detects:
//! - Every pass compares the orders with what runs, so a lost or repeated order is harmless (`order-repeat`).
//! - A server starts only under a renewal that lists its token, and with that renewal's deadline (`fence-grant`).
//! - Only acknowledged renewals extend deadlines (`fence-sending`), and only for tokens that the session holds
//!   (`fence-held`).
//! - A token is retired before its instance is reported gone, because an earlier start may still be in flight
//!   (`fence-retire`).
//! - If the session cannot be renewed, servers get the stop signal one stop budget before their deadline. The kernel
//!   kills what remains at the deadline (`stop-in-time`).

mod clients;
mod messages;
mod orders;
mod outcomes;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_machine::{Adopted, StopMode};
use leaseward_raft::net::wire::MachineView;
use leaseward_state::command::ServerReport;
use leaseward_state::order::{Action, Order};
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{ServerSpec, ServerStatus};
use leaseward_state::{Command, FencingToken, MachineName, Revision, ServerName, SessionId};
use tokio::time::Instant;
use tracing::warn;

pub(crate) use self::messages::{Effect, Facts, Grants, Input, ServerEvent, Step};
use self::orders::Pass;
use self::record::{AfterStop, Instance, Phase, Record};
use crate::machine::sets::Sets;
use crate::server::outage::stop_budget;

/// The share of the stop budget for a graceful stop. The shims begin theirs at this point too, which is later than the
/// agent, so that they act only if it does not.
const GRACE_SHARE: f64 = 0.8;

/// The servers of one machine during one session.
pub(crate) struct Reconciler {
    machine: MachineName,
    session: SessionId,
    records: BTreeMap<ServerName, Record>,
    view: MachineView,
    pub(crate) sets: Sets,
    /// What the supervisor was last given in this session.
    paused: Option<BTreeSet<ServerName>>,
    budget: Option<Duration>,
    /// Whether the servers were stopped for the current outage. A renewal that restores the margin ends it.
    is_cut_off: bool,
    /// The view of the last pass.
    passed: Revision,
    effects: Vec<Effect>,
}

/// One server's record, with the means to act on it.
struct Server<'a> {
    name: &'a ServerName,
    record: &'a mut Record,
    effects: &'a mut Vec<Effect>,
}

impl Reconciler {
    pub(crate) fn new(machine: MachineName, session: SessionId, adopted: &[Adopted], now: Instant) -> Self {
        let record = |server| Record { phase: Phase::Running(Instance::adopted(server, now)), ..Record::default() };
        Self {
            machine,
            session,
            records: adopted.iter().map(|server| (server.server.clone(), record(server))).collect(),
            view: MachineView::default(),
            sets: Sets::default(),
            paused: None,
            budget: None,
            is_cut_off: false,
            passed: Revision(0),
            effects: Vec::new(),
        }
    }

    pub(crate) fn view(&self) -> &MachineView {
        &self.view
    }

    pub(crate) fn has_instances(&self) -> bool {
        self.instances().next().is_some()
    }

    /// Returns the specs of the servers that are running or ordered to run.
    pub(crate) fn specs(&self) -> BTreeMap<ServerName, ServerSpec> {
        let ordered = self.view.orders.iter().filter_map(|order| match &order.action {
            Action::Run { spec, .. } => Some((&order.server, spec)),
            _ => None,
        });
        let running = self.instances().map(|(name, instance)| (name, &instance.spec));
        ordered.chain(running).map(|(name, spec)| (name.clone(), (**spec).clone())).collect()
    }

    /// Returns when the next pass is due, if that depends on more than the regular interval.
    pub(crate) fn next_pass(&self, now: Instant, grants: &Grants) -> Option<Instant> {
        let retries = self.records.values().filter_map(|record| match &record.phase {
            Phase::Waiting(start) => Some(start.backoff?.until).filter(|until| *until > now),
            _ => None,
        });
        let margin = grants.left.saturating_sub(stop_budget(grants.ttl, false)).max(Duration::from_millis(5));
        retries.chain((!self.is_cut_off).then(|| now + margin)).min()
    }

    /// Records what has happened. A [pass](Self::reconcile) must follow.
    pub(crate) fn handle(&mut self, now: Instant, input: Input) -> Vec<Effect> {
        let (machine, session) = (self.machine.clone(), self.session);
        match input {
            Input::View(view) => {
                // The view does not show services. Their workers learn of a change from a renewal.
                if !view.orders.is_empty() && view.sets == self.view.sets {
                    self.effects.push(Effect::RenewNow);
                }
                self.view = view;
            }
            Input::Event(event) => self.server(&event.event.server.clone()).on_event(&machine, event),
            Input::EndConfirmed(event) => self.server(&event.event.server.clone()).report_event(&machine, event),
            Input::Started { server, token, outcome, may_be_alive } => {
                self.server(&server).on_started(now, token, outcome, may_be_alive);
            }
            Input::Stopped { server, token, outcome } => self.server(&server).on_stopped(session, token, outcome),
            Input::Drained(server, token) => self.server(&server).on_drained(token),
            Input::Prepared { server, token, failure } => self.server(&server).on_prepared(machine, token, failure),
            Input::ScanDue => self.scan_clients(),
            Input::Clients(found) => {
                found.into_iter().for_each(|(server, token, open)| self.server(&server).on_clients(now, token, open));
            }
            Input::AllDead => {
                let running = self.records.values_mut().filter(|record| matches!(record.phase, Phase::Running(_)));
                running.for_each(|record| record.phase = Phase::Idle);
            }
        }
        self.take_effects(None)
    }

    /// Compares what is ordered with what runs, and begins to close the gap.
    pub(crate) fn reconcile(&mut self, now: Instant, facts: &Facts) -> Vec<Effect> {
        self.follow_session(&facts.grants);
        self.report_overdue_adoptions(now);

        // Before the first view arrives, the empty placeholder does not mean that nothing is ordered.
        let is_repeat = std::mem::replace(&mut self.passed, self.view.revision) == self.view.revision;
        if self.view.revision > Revision(0) && !(is_repeat && SafetyRule::OrderRepeat.is_disabled()) {
            self.update_pauses();
            self.follow_orders(now, facts);
        }
        self.take_effects(Some(&facts.grants))
    }

    /// Stops all servers while there is still time to do so gracefully, once for each outage.
    fn follow_session(&mut self, grants: &Grants) {
        // After the TTL was raised, the remaining time still follows the old one until the next renewal.
        let budget = stop_budget(grants.ttl, false);
        if self.budget.replace(budget) != Some(budget) {
            self.effects.push(Effect::SetStopLead(budget.mul_f64(GRACE_SHARE)));
        }

        let was_cut_off = std::mem::replace(&mut self.is_cut_off, grants.left <= budget);
        if self.is_cut_off && !was_cut_off && !SafetyRule::StopInTime.is_disabled() {
            for (name, record) in &mut self.records {
                let Phase::Running(Instance { token, .. }) = record.phase else { continue };
                warn!(
                    server = %name, left_ms = grants.left.as_millis() as u64,
                    "cannot renew the session; stopping the server before its deadline"
                );
                let mode = StopMode::InTime { grace: grants.left.mul_f64(GRACE_SHARE) };
                Server { name, record, effects: &mut self.effects }.stop(token, mode, AfterStop::Report);
            }
            debug_assert!(!self.is_anything_running(), "every server is stopping one budget before its deadline");
        }

        // The cluster is unreachable. Either the leader ends the session, or renewals resume.
        if grants.left.is_zero() && self.is_anything_running() {
            self.effects.push(Effect::CheckAllDead);
        }
    }

    fn report_overdue_adoptions(&mut self, now: Instant) {
        for (name, record) in &mut self.records {
            if let Some(instance) = record.instance_mut()
                && let Some(adoption) = instance.adoption.take_if(|adoption| adoption.until <= now)
            {
                let (server, token) = (name.clone(), instance.token);
                self.effects.push(Effect::Report(Command::ReportServer { server, token, report: adoption.starting }));
            }
        }
    }

    /// Gives the supervisor the paused servers. This also clears pauses from an earlier session.
    fn update_pauses(&mut self) {
        // An order to stop does not end a pause. A unit that the operator has stopped would start just before that
        // stop.
        let is_paused = |order: &&Order| match order.action {
            Action::Run { paused, .. } => paused,
            Action::Stop { .. } | Action::Kill => self.paused.as_ref().is_some_and(|all| all.contains(&order.server)),
            Action::Prepare { .. } => false,
        };
        let paused: BTreeSet<_> = self.view.orders.iter().filter(is_paused).map(|order| order.server.clone()).collect();
        if self.paused.as_ref() != Some(&paused) {
            self.effects.push(Effect::Spawn(Step::Pause(paused.clone())));
            self.paused = Some(paused);
        }
    }

    fn follow_orders(&mut self, now: Instant, facts: &Facts) {
        let orders: BTreeMap<_, _> = self.view.orders.iter().map(|order| (&order.server, order)).collect();
        for name in orders.keys() {
            self.records.entry((*name).clone()).or_default();
        }

        let pass = Pass { now, facts, view: &self.view, sets: &self.sets };
        for (name, record) in &mut self.records {
            Server { name, record, effects: &mut self.effects }.follow(&pass, orders.get(name).copied());
        }

        // Views only get newer, so the order of an obsolete record never returns.
        self.records.retain(|name, record| {
            orders.contains_key(name)
                || !record.is_obsolete(pass.view.revision)
                || facts.grants.held.contains_key(&name.lease())
        });
    }

    /// Lists the connections to floating addresses, so that the next owner can make those clients reconnect.
    fn scan_clients(&mut self) {
        let scans = self.instances().filter_map(|(name, instance)| {
            let tickled = instance.spec.addresses.iter().filter(|address| address.tickle);
            let ips: Vec<_> = tickled.filter_map(|address| address.ip.parse().ok()).collect();
            (!ips.is_empty()).then(|| (name.clone(), instance.token, ips))
        });
        let scans: Vec<_> = scans.collect();
        self.effects.extend((!scans.is_empty()).then_some(Effect::Spawn(Step::ScanClients(scans))));
    }

    /// Returns the new effects, after a check of the invariants that they alone show.
    fn take_effects(&mut self, grants: Option<&Grants>) -> Vec<Effect> {
        let effects = std::mem::take(&mut self.effects);
        for (index, effect) in effects.iter().enumerate() {
            match effect {
                Effect::Spawn(Step::Start(order)) => {
                    let is_granted =
                        |it: &Grants| it.confirms(&order.server, order.token) && it.deadline == order.deadline;
                    debug_assert!(grants.is_some_and(is_granted) || SafetyRule::StartGrant.is_disabled(), "{order:?}");
                    debug_assert!(!self.records[&order.server].has_ended(order.token), "a repeated order: {order:?}");
                }
                Effect::Report(Command::ReportServer { server, token, report }) if is_end(report) => {
                    let retires =
                        |it: &Effect| matches!(it, Effect::Retire(name, last) if (name, last) == (server, token));
                    debug_assert!(effects[..index].last().is_some_and(retires), "{server} ends before its token");
                }
                _ => {}
            }
        }
        effects
    }

    fn instances(&self) -> impl Iterator<Item = (&ServerName, &Instance)> {
        self.records.iter().filter_map(|(name, record)| Some((name, record.instance()?)))
    }

    fn is_anything_running(&self) -> bool {
        self.records.values().any(|record| matches!(record.phase, Phase::Running(_)))
    }

    fn server<'a>(&'a mut self, name: &'a ServerName) -> Server<'a> {
        Server { name, record: self.records.entry(name.clone()).or_default(), effects: &mut self.effects }
    }
}

/// Returns whether a report lets the leader reassign the server.
fn is_end(report: &ServerReport) -> bool {
    matches!(report, ServerReport::Dead { .. } | ServerReport::NotStarted { .. } | ServerReport::Absent)
}

impl Server<'_> {
    fn report(&mut self, token: FencingToken, report: ServerReport) {
        // The start of an adopted run must wait. Any other report replaces that one.
        if let Some(instance) = self.record.instance_mut() {
            if instance.token == token && instance.adoption.as_ref().is_some_and(|it| it.starting == report) {
                return;
            }
            instance.adoption = None;
        }

        // The order stands until the report is committed, so neither this agent nor the next may start it again.
        if is_end(&report) {
            self.record.ended = self.record.ended.max(Some(token));
            self.effects.push(Effect::Retire(self.name.clone(), token));
        }
        self.effects.push(Effect::Report(Command::ReportServer { server: self.name.clone(), token, report }));
    }

    /// Reports the status of a step that has only begun.
    fn announce(&mut self, token: FencingToken, status: ServerStatus) {
        let report = ServerReport::Status { status, restarts: 0 };
        self.effects.push(Effect::ReportIfRoom(Command::ReportServer { server: self.name.clone(), token, report }));
    }
}
