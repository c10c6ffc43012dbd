//! Registers, suspects, cordons and removes machines.

use std::sync::Arc;

use super::Outcome;
use super::session::check_ttl;
use crate::command::{OpenMachine, Reply};
use crate::event::Event;
use crate::feature::{INCARNATIONS_COUNTED, PINS_GO_WITH_MACHINES, PROFILES_FOLLOW, REBOOTS_NEED_BOOT_IDS, SAFEGUARDS};
use crate::limits::{LOSSES_KEPT_MAX, MACHINES_MAX, META_BYTES_MAX, SESSIONS_MAX, TEXT_BYTES_MAX};
use crate::machine::{Cordon, Machine};
use crate::name::MachineName;
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::server::{FenceEarned, FenceProof, Placement, Server, ServerKind};
use crate::session::{Owner, SessionEnd};
use crate::state::State;
use crate::token::SessionId;

impl State {
    pub(super) fn open_machine(&mut self, open: &OpenMachine, events: &mut Vec<Event>) -> Outcome {
        let labels: usize = open.profile.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        if labels > META_BYTES_MAX {
            return Err(Refusal::Invalid(format!("a machine's labels must total at most {META_BYTES_MAX} bytes")));
        }
        // Before the old session ends: a refusal changes nothing.
        check_ttl(open.ttl_ms)?;
        let known = self.machines.get(&open.machine).cloned();
        if known.is_none() && self.machines.len() >= MACHINES_MAX {
            return Err(Refusal::TooMany { what: "machines".into(), max: MACHINES_MAX as u64 });
        }
        // The same run asks again: its first answer was lost, or the next agent goes on in its session.
        if let Some(machine) = &known
            && machine.incarnation == open.incarnation
            && let Some(session) = machine.session
            && self.sessions.get(&session).is_some_and(|session| session.ttl_ms == open.ttl_ms)
        {
            let profile = self.declare_profile(&open.machine, &open.profile);
            if self.feature_level >= PROFILES_FOLLOW && machine.profile != profile {
                self.know_anew(&open.machine, Machine { profile, ..Machine::clone(machine) });
            }
            return Ok(Reply::Session(session));
        }
        let old = known.as_ref().and_then(|machine| machine.session);
        if old.is_none() && self.sessions.len() >= SESSIONS_MAX {
            return Err(Refusal::TooMany { what: "open sessions".into(), max: SESSIONS_MAX as u64 });
        }
        // A machine that boots again is not told apart from a second one of the same name. While the first one renews its
        // session, the other stays out; after a real reboot nobody does, and it runs out of time.
        let rebooted = known.as_ref().is_some_and(|machine| machine.incarnation.boot_id != open.incarnation.boot_id);
        let are_boot_ids_known =
            open.incarnation.knows_boot() && known.as_ref().is_some_and(|machine| machine.incarnation.knows_boot());
        // An agent knows nothing of the servers that a control script started.
        let is_first_agent = rebooted && open.incarnation.knows_boot() && !are_boot_ids_known;
        if rebooted && old.is_some() {
            return Err(Refusal::InUse {
                kind: "machine".into(),
                name: open.machine.to_string(),
                why: "the machine has an open session from another boot; after a reboot, that session expires \
                     within its TTL"
                    .into(),
            });
        }
        // In the same boot only a run that remembers the last one knows what that one left here.
        let follows = known.as_ref().is_none_or(|machine| open.incarnation.follows(&machine.incarnation))
            || self.feature_level < INCARNATIONS_COUNTED;
        if !follows && old.is_some() {
            return Err(Refusal::InUse {
                kind: "machine".into(),
                name: open.machine.to_string(),
                why: "another agent holds the machine's session, or this agent lost its saved state; the session \
                     expires within its TTL unless it is renewed"
                    .into(),
            });
        }
        if let Some(old) = old {
            self.finish_sessions(&[old], SessionEnd::Superseded, events);
        }
        let id = self.new_session(Owner::Machine(open.machine.clone()), open.ttl_ms, events)?;
        let machine = Machine {
            created: known.as_ref().map_or(self.revision, |machine| machine.created),
            modified: self.revision,
            profile: self.declare_profile(&open.machine, &open.profile),
            incarnation: open.incarnation.clone(),
            session: Some(id),
            since: self.now,
            cordoned: known.as_ref().and_then(|machine| machine.cordoned.clone()),
            losses: known.map(|machine| machine.losses.clone()).unwrap_or_default(),
            suspected: None,
            confirmed_dead: false,
            orders_revision: self.revision,
        };
        self.machines.insert(open.machine.clone(), Arc::new(machine));
        self.touched.insert(RecordKey::Machine(open.machine.clone()));
        if rebooted && (are_boot_ids_known || self.feature_level < REBOOTS_NEED_BOOT_IDS) {
            // An OCF resource can survive a reboot. The agent has checked, and says whether it found none.
            let covers_ocf = open.swept || self.feature_level < SAFEGUARDS;
            self.prove_dead_on(&open.machine, &FenceProof::Rebooted, covers_ocf, events);
        } else if open.swept && follows && !(is_first_agent && self.feature_level >= SAFEGUARDS) {
            self.prove_dead_on(&open.machine, &FenceProof::Swept, true, events);
        }
        Ok(Reply::Session(id))
    }

    /// A machine is another one than it was when its session began. What runs there has no better fence than either agent had: the one
    /// that goes keeps nothing up, and what the next one adds does not surround what runs.
    fn know_anew(&mut self, name: &MachineName, machine: Machine) {
        let now = FenceEarned { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
        let there = |server: &Server| server.assignment().is_some_and(|assignment| assignment.machine == *name);
        let servers: Vec<_> =
            self.servers().filter(|(_, server)| there(server)).map(|(name, _)| name.clone()).collect();
        for server_name in servers {
            let Some(Placement::Assigned(mut assignment)) =
                self.server(&server_name).map(|server| server.placement.clone())
            else {
                continue;
            };
            let fence = assignment.fence.under(now);
            if fence != assignment.fence {
                assignment.fence = fence;
                self.set_placement(&server_name, Placement::Assigned(assignment));
            }
        }
        self.machines.insert(name.clone(), Arc::new(Machine { modified: self.revision, ..machine }));
        // Its labels say which config sets are for it.
        self.orders_changed(name);
    }

    /// Records that no copy of any expired server of this machine is alive.
    fn prove_dead_on(&mut self, machine: &MachineName, proof: &FenceProof, covers_ocf: bool, events: &mut Vec<Event>) {
        let expired: Vec<_> = self
            .servers
            .iter()
            .filter(|(_, server)| covers_ocf || !matches!(server.spec.options().kind, ServerKind::Ocf(_)))
            .filter_map(|(name, server)| match &server.placement {
                Placement::Expired(expired) if expired.machine == *machine && expired.fence.is_none() => {
                    Some((name.clone(), expired.clone()))
                }
                _ => None,
            })
            .collect();
        for (name, mut expired) in expired {
            let token = expired.token;
            expired.fence = Some(proof.clone());
            self.set_placement(&name, Placement::Expired(expired));
            events.push(Event::ServerFenced { server: name, token, proof: proof.clone() });
        }
    }

    pub(super) fn machine_lost_session(&mut self, name: &MachineName, session: SessionId, why: SessionEnd) {
        let (revision, now) = (self.revision, self.now);
        let Some(machine) = self.machines.get_mut(name).filter(|machine| machine.session == Some(session)) else {
            return;
        };
        let machine = Arc::make_mut(machine);
        machine.session = None;
        machine.suspected = None;
        machine.since = now;
        if why == SessionEnd::Expired {
            machine.losses.push(now);
            let surplus = machine.losses.len().saturating_sub(LOSSES_KEPT_MAX);
            machine.losses.drain(..surplus);
        }
        machine.modified = revision;
        if self.networks.remove(name).is_some() {
            self.touched.insert(RecordKey::Network(name.clone()));
        }
        self.touched.insert(RecordKey::Machine(name.clone()));
    }

    /// The leader has not heard a machine's agent for two renewals, or hears it again. Nothing of its rights changes:
    /// others make ready for the worst.
    pub(super) fn suspect(
        &mut self,
        name: &MachineName,
        session: SessionId,
        suspected: bool,
        events: &mut Vec<Event>,
    ) -> Outcome {
        let now = self.now;
        let revision = self.revision;
        let machine = self.machines.get_mut(name).ok_or_else(|| not_found(name))?;
        if machine.session != Some(session) || machine.suspected.is_some() == suspected {
            return Err(Refusal::Outdated(format!(
                "machine/{name}: the session has changed, or this status is already recorded"
            )));
        }
        let machine = Arc::make_mut(machine);
        machine.suspected = suspected.then_some(now);
        machine.modified = revision;
        self.touched.insert(RecordKey::Machine(name.clone()));
        events.push(Event::MachineSuspected { machine: name.clone(), suspected });
        if !suspected {
            self.forget_heirs_of(name);
        }
        Ok(Reply::Done)
    }

    pub(super) fn cordon(&mut self, name: &MachineName, cordon: Option<&Cordon>, events: &mut Vec<Event>) -> Outcome {
        if cordon.is_some_and(|cordon| cordon.why.len() > TEXT_BYTES_MAX) {
            return Err(Refusal::Invalid(format!("the reason must be at most {TEXT_BYTES_MAX} bytes")));
        }
        let revision = self.revision;
        let machine = self.machines.get_mut(name).ok_or_else(|| not_found(name))?;
        let is_drain = cordon.is_some_and(|cordon| cordon.drains);
        let is_distrusted = cordon.is_none() && !machine.losses.is_empty();
        if machine.cordoned.as_ref() != cordon || is_distrusted {
            let machine = Arc::make_mut(machine);
            machine.cordoned = cordon.cloned();
            if cordon.is_none() {
                // Whoever lets it go trusts it again.
                machine.losses.clear();
            }
            machine.modified = revision;
            self.touched.insert(RecordKey::Machine(name.clone()));
            events.push(Event::MachineCordoned { machine: name.clone(), cordon: cordon.cloned() });
        } else if is_drain {
            // An operation: it is in the ledger also if it was so already.
            events.push(Event::MachineCordoned { machine: name.clone(), cordon: cordon.cloned() });
        }
        Ok(Reply::Done)
    }

    /// The master's own cordon; an operator's is left as it is.
    pub(super) fn quarantine(&mut self, name: &MachineName, cordon: &Cordon, events: &mut Vec<Event>) -> Outcome {
        let machine = self.machines.get(name).ok_or_else(|| not_found(name))?;
        if machine.cordoned.is_some() {
            return Err(Refusal::Outdated(format!("machine/{name} is already cordoned")));
        }
        self.cordon(name, Some(cordon), events)
    }

    /// An operator vouches for the death of every copy on a machine that is not connected.
    pub(super) fn confirm_dead(&mut self, name: &MachineName, by: &str, events: &mut Vec<Event>) -> Outcome {
        let machine = self.machines.get(name).ok_or_else(|| not_found(name))?;
        if machine.session.is_some() {
            return Err(Refusal::InUse {
                kind: "machine".into(),
                name: name.to_string(),
                why: "its agent is connected, so the machine is not dead: stop or drain it".into(),
            });
        }
        if by.is_empty() || by.len() > TEXT_BYTES_MAX / 4 {
            return Err(Refusal::Invalid(
                "`by` is empty or too long: it must name the person who confirms that the machine is dead".into(),
            ));
        }
        if !machine.confirmed_dead {
            let mut machine = Machine::clone(machine);
            (machine.confirmed_dead, machine.modified) = (true, self.revision);
            self.machines.insert(name.clone(), Arc::new(machine));
            self.touched.insert(RecordKey::Machine(name.clone()));
        }
        events.push(Event::MachineConfirmedDead { machine: name.clone(), by: by.to_owned() });
        self.prove_dead_on(name, &FenceProof::Operator(by.to_owned()), true, events);
        Ok(Reply::Done)
    }

    pub(super) fn remove_machine(&mut self, name: &MachineName, events: &mut Vec<Event>) -> Outcome {
        let machine = self.machines.get(name).ok_or_else(|| not_found(name))?;
        let in_use = |why: String| Refusal::InUse { kind: "machine".into(), name: name.to_string(), why };
        if machine.session.is_some() {
            return Err(in_use("its agent is connected: stop it first".into()));
        }
        let unfenced = self.servers.iter().find(|(_, server)| match &server.placement {
            Placement::Expired(expired) => expired.machine == *name && expired.fence.is_none(),
            _ => false,
        });
        if let Some((server, _)) = unfenced {
            return Err(in_use(format!("server/{server} is not fenced and may still be running on it")));
        }
        let synced: Vec<_> = self.syncs.keys().filter(|(_, machine)| machine == name).cloned().collect();
        for key in synced {
            self.syncs.remove(&key);
            self.touched.insert(RecordKey::Sync(key.0, key.1));
        }
        // Only now, or the next one of its name would keep what this one had.
        if self.feature_level >= PINS_GO_WITH_MACHINES {
            let pinning = self.sets.iter().filter(|(_, set)| set.pins.contains_key(&Some(name.clone())));
            for set in pinning.map(|(set, _)| set.clone()).collect::<Vec<_>>() {
                self.pin_set(&set, Some(name), None, events)?;
            }
        }
        // A node keeps its certificate until it leaves the membership.
        self.revoke_keys(|subject| subject.name == *name && !subject.role.is_node());
        self.machines.remove(name);
        self.forget_labels(name);
        self.touched.insert(RecordKey::Machine(name.clone()));
        events.push(Event::MachineRemoved { machine: name.clone() });
        Ok(Reply::Done)
    }

    /// Tells a machine's agent that its orders changed.
    pub(super) fn orders_changed(&mut self, name: &MachineName) {
        let revision = self.revision;
        if let Some(machine) = self.machines.get_mut(name).map(Arc::make_mut) {
            machine.orders_revision = revision;
            self.touched.insert(RecordKey::Machine(name.clone()));
        }
    }
}

pub(super) fn not_found(name: &MachineName) -> Refusal {
    Refusal::NotFound { kind: "machine".into(), name: name.to_string() }
}
