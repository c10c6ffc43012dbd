//! The invariants of every state. They are checked after each test step, and when a stored state is loaded.

use imbl::{OrdMap, OrdSet};

use crate::lease::LeaseState;
use crate::name::LeaseName;
use crate::server::Placement;
use crate::session::Owner;
use crate::state::{ConfigSet, State};
use crate::token::{FencingToken, SessionId};

impl State {
    /// Returns the first invariant that does not hold, in words.
    ///
    /// # Errors
    /// A sentence that names the objects that contradict each other.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.check_leases()?;
        self.check_waits()?;
        self.check_sessions()?;
        self.check_servers()?;
        self.check_services()?;
        self.check_machines()?;
        self.check_timers()?;
        self.check_sets()?;
        self.check_programs()
    }

    fn check_leases(&self) -> Result<(), String> {
        for (name, lease) in &self.leases {
            match &lease.state {
                LeaseState::Held(grant) => {
                    let Some(session) = self.sessions.get(&grant.session) else {
                        return Err(format!("lease/{name} is held by session {}, which has ended", grant.session));
                    };
                    if !session.leases.contains(name) {
                        return Err(format!("session {} holds lease/{name}, but does not list it", session.id));
                    }
                    if grant.token.revision() > self.revision || grant.token.generation() > self.generation {
                        return Err(format!("token {} of lease/{name} is newer than the state", grant.token));
                    }
                }
                LeaseState::Delayed { token, .. } => {
                    if *token == FencingToken::UNKNOWN && self.restore_wait().is_none() {
                        return Err(format!("lease/{name} waits for the end of a wait that is over"));
                    }
                    if token.revision() > self.revision {
                        return Err(format!("token {token} of lease/{name} is newer than the state"));
                    }
                }
            }
            for pair in lease.waiters.windows(2) {
                let ordered =
                    (-i64::from(pair[0].priority), pair[0].queued) <= (-i64::from(pair[1].priority), pair[1].queued);
                if !ordered {
                    return Err(format!("the waiters of lease/{name} are out of order"));
                }
            }
            if let Some(waiter) = lease.waiters.iter().find(|waiter| self.is_session_revoked(waiter.session)) {
                return Err(format!("session {} is queued for lease/{name}, but its token is revoked", waiter.session));
            }
            if let Some(waiter) = lease.waiters.iter().find(|w| !self.sessions.contains_key(&w.session)) {
                return Err(format!("session {} is queued for lease/{name}, but has ended", waiter.session));
            }
        }
        Ok(())
    }

    fn check_waits(&self) -> Result<(), String> {
        let mut waits: OrdMap<SessionId, OrdSet<LeaseName>> = OrdMap::new();
        for (name, lease) in &self.leases {
            for waiter in &lease.waiters {
                waits.entry(waiter.session).or_default().insert(name.clone());
            }
        }
        if waits != self.waits {
            return Err("the waiter index does not match the lease queues".into());
        }
        Ok(())
    }

    fn check_sessions(&self) -> Result<(), String> {
        for (id, session) in &self.sessions {
            for name in &session.leases {
                let holder = self.leases.get(name).and_then(|lease| lease.grant()).map(|grant| grant.session);
                if holder != Some(*id) {
                    return Err(format!("session {id} lists lease/{name}, but does not hold it"));
                }
            }
            if let Owner::Machine(machine) = &session.owner
                && self.machines.get(machine).and_then(|machine| machine.session) != Some(*id)
            {
                return Err(format!("session {id} of machine/{machine} is not that machine's session"));
            }
        }
        Ok(())
    }

    fn check_servers(&self) -> Result<(), String> {
        for (name, server) in &self.servers {
            let lease = self.leases.get(&name.lease()).map(|lease| &lease.state);
            let ok = match (&server.placement, lease) {
                (Placement::Assigned(assignment), Some(LeaseState::Held(grant))) => {
                    grant.token == assignment.token
                        && grant.session == assignment.session
                        && self.machines.get(&assignment.machine).and_then(|machine| machine.session)
                            == Some(assignment.session)
                        && server.last_token == Some(assignment.token)
                }
                (Placement::Expired(expired), Some(LeaseState::Delayed { token, .. })) => *token == expired.token,
                (Placement::Unplaced { .. } | Placement::Failed { .. }, None) => true,
                _ => false,
            };
            if !ok {
                return Err(format!("server/{name} and its lease contradict each other: {:?}", server.placement));
            }
        }
        for (name, _) in &self.leases {
            if let Some(server) = name.server()
                && !self.servers.contains_key(&server)
            {
                return Err(format!("lease/{name} belongs to no server"));
            }
        }
        Ok(())
    }

    fn check_services(&self) -> Result<(), String> {
        for (name, service) in self.services() {
            let at = service.activation.as_ref();
            let host = at.and_then(|at| self.server(&at.server)).map(|host| &host.placement);
            let ok = match (at, host, self.lease(&name.lease()).map(|lease| &lease.state)) {
                (Some(at), Some(Placement::Assigned(host)), Some(LeaseState::Held(grant))) => {
                    host.token == at.server_token && grant.token == at.token && grant.session == host.session
                }
                (Some(at), Some(Placement::Expired(host)), Some(LeaseState::Delayed { token, delay_ms: 0 })) => {
                    host.token == at.server_token && host.fence.is_none() && *token == at.token
                }
                (None, _, None) => !service.removing,
                _ => false,
            };
            if !ok {
                return Err(format!("service/{name}, its host and its lease contradict each other"));
            }
        }
        let orphan = self.service_guards.keys().find(|name| !self.services.contains_key(*name));
        orphan.map_or(Ok(()), |name| Err(format!("service/{name} has a guard, but does not exist")))
    }

    fn check_machines(&self) -> Result<(), String> {
        for (name, sources) in &self.labels {
            if self.machine(name).is_none_or(|machine| machine.profile.labels != sources.effective()) {
                return Err(format!("the labels of machine {name} do not match their sources"));
            }
        }
        for (name, machine) in &self.machines {
            let Some(session) = machine.session else { continue };
            let owner = self.sessions.get(&session).map(|session| &session.owner);
            if owner != Some(&Owner::Machine(name.clone())) {
                return Err(format!("machine/{name} has session {session}, which is not its own"));
            }
        }
        Ok(())
    }

    fn check_sets(&self) -> Result<(), String> {
        for (name, set) in &self.sets {
            if set.versions.get_max().map_or(0, |(number, _)| *number) != set.head {
                return Err(format!("config/{name} lacks its newest version {}", set.head));
            }
        }
        let bytes: u64 = self.sets.values().map(ConfigSet::bytes).sum();
        if bytes != self.config_bytes {
            return Err(format!("the config sets have {bytes} bytes and are counted as {}", self.config_bytes));
        }
        Ok(())
    }

    fn check_programs(&self) -> Result<(), String> {
        for (session, program) in &self.programs {
            let set = &program.report.set;
            let owner = self.sessions.get(session).map(|session| &session.owner);
            if !matches!(owner, Some(Owner::Client(_))) || !self.sets.contains_key(set) {
                return Err(format!(
                    "a program watches config/{set} under session {session}, but the set or the client session \
                     does not exist"
                ));
            }
        }
        Ok(())
    }
}
