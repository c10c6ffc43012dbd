//! Decides which commands a principal may propose.
//!
//! Invariants:
//! - A member acts only for its own machine, and a program only within its token's roles.
//! - Session IDs and fencing tokens are guessable, so they prove nothing. A session belongs to the token or the member
//!   that opened it. Only an operator may act on another's.
//! - A command takes effect only if its caller's credential is valid when the command is applied.

use crate::access::command::CreateKeyToken;
use crate::access::sign_in::SignInCommand;
use crate::access::{Credential, Permission};
use crate::audit::Principal;
use crate::command::Command;
use crate::command::info::Proposer;
use crate::command::named::NamedCommand;
use crate::lease::Lease;
use crate::name::{LeaseName, MachineName, ServerName};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::Placement;
use crate::shares::has_shares;
use crate::state::State;
use crate::token::{FencingToken, SessionId, UnixMillis};

impl State {
    /// Checks that a credential is valid at `now`, and that an API client's token permits the command.
    /// [`State::authorize`] has the rules for members and programs.
    pub(crate) fn check_caller(
        &self,
        principal: &Principal,
        credential: &Credential,
        command: &Command,
        now: UnixMillis,
    ) -> Result<(), Refusal> {
        let denied =
            |reason: &str| Err(Refusal::Denied(format!("{principal} may not request {}: {reason}", command.name())));
        let hash = match credential {
            Credential::Absent if self.access().is_on() => return denied("the cluster now requires an access token"),
            Credential::Key(key) if self.enrolment(key).is_some_and(|enrolment| enrolment.revoked) => {
                return denied("its certificate was revoked");
            }
            Credential::Absent | Credential::Key(_) => return Ok(()),
            Credential::Token(hash) => hash,
        };

        match principal.token().and_then(|name| self.access().tokens.get(name)).filter(|token| token.hash == *hash) {
            None if SafetyRule::TokenRevoked.is_disabled() => Ok(()),
            None => denied("the token was revoked"),
            Some(token) if token.is_over(now) => denied("the token has expired"),
            Some(_) if matches!(principal, Principal::Program(_)) => Ok(()),
            Some(_) if SignInCommand::of(command).is_some_and(|sign_in| principal.token() != Some(&sign_in.token)) => {
                denied("a token signs in only as itself")
            }
            Some(_) if self.key_access_of(principal).permits_command(command) == Some(true) => Ok(()),
            Some(token) if self.needs(command).iter().all(|need| token.may(need)) => {
                self.check_owner(principal, command)
            }
            Some(_) if SafetyRule::TokenRoles.is_disabled() => Ok(()),
            Some(_) => denied("the token's roles do not permit it"),
        }
    }

    /// Checks that a command acts on no session of another caller, unless `principal` has an operator's token. A caller
    /// without a token is kept only from the sessions of tokens: over plaintext, it may be the member that opened the
    /// others.
    ///
    /// # Errors
    /// [`Refusal::Denied`].
    pub fn check_owner(&self, principal: &Principal, command: &Command) -> Result<(), Refusal> {
        if let Command::Atomic { commands, .. } = command {
            return commands.iter().try_for_each(|part| self.check_owner(principal, part));
        }
        if let Some(id) = self.session_of(command).filter(|id| self.kv.lease_of(*id).is_some()) {
            return Err(Refusal::Denied(format!("session {id} belongs to a key lease: use the etcd API")));
        }

        let Some((id, owner)) = self.session_of(command).and_then(|id| Some((id, self.opener(id)?))) else {
            return Ok(());
        };
        let is_allowed = match principal.token() {
            None => matches!(owner, Principal::Member(_)),
            Some(name) => {
                owner.token() == Some(name)
                    || self.access().tokens.get(name).is_some_and(|token| token.may(&Permission::Operate))
            }
        };
        if is_allowed {
            return Ok(());
        }
        Err(Refusal::Denied(format!("session {id} belongs to {owner}: use that token, or one with the operator role")))
    }

    /// Returns whether a command acts on a lease that agents need, or on a session that has one.
    #[must_use]
    pub fn disturbs_agents(&self, command: &Command) -> bool {
        let leases_of =
            |id| self.session(id).map(|session| &session.leases).into_iter().chain(self.leases.awaited_by(id));
        match command {
            Command::Atomic { commands, .. } => commands.iter().any(|part| self.disturbs_agents(part)),
            Command::Acquire(acquire) | Command::AcquireOpening { acquire, .. }
                if self.is_agent_lease(&acquire.lease) =>
            {
                true
            }
            _ => self
                .session_of(command)
                .into_iter()
                .flat_map(leases_of)
                .flatten()
                .any(|lease| self.is_agent_lease(lease)),
        }
    }

    /// Returns whether a command only manages a program's own sessions, leases, timers and reports.
    #[must_use]
    pub fn is_of_lease_holders(&self, command: &Command) -> bool {
        match command {
            Command::OpenSession { .. }
            | Command::AcquireOpening { .. }
            | Command::Withdraw { .. }
            | Command::Release { .. }
            | Command::ReportProgram { .. } => true,
            Command::Timer(command) => command.is_of_library(self),
            Command::Acquire(acquire) => self.session_machine(acquire.session).is_none(),
            Command::EndSession { session } => self.session_machine(*session).is_none(),
            Command::Atomic { commands, .. } => commands.iter().all(|command| self.is_of_lease_holders(command)),
            _ => false,
        }
    }

    /// Returns whether a lease is a drain slot, or the right to manage a machine through its control script.
    pub(crate) fn is_agent_lease(&self, lease: &LeaseName) -> bool {
        match lease.as_str().split_once('/') {
            Some(("config-drain", slot)) => slot.parse::<u32>().is_ok(),
            Some(("remote", machine)) => MachineName::new(machine).is_ok_and(|name| self.machine(&name).is_some()),
            _ => false,
        }
    }

    /// Returns the existing session on which a client's command acts.
    fn session_of(&self, command: &Command) -> Option<SessionId> {
        match command {
            Command::Release { lease, token } => self
                .lease(lease)
                .and_then(Lease::grant)
                .filter(|grant| grant.token == *token)
                .map(|grant| grant.session),
            _ => match command.info().proposer {
                Proposer::Client(session) => session,
                _ => None,
            },
        }
    }

    /// Checks that a member or a program may propose a command. Other principals are checked by the receiving node.
    ///
    /// # Errors
    /// [`Refusal::Denied`].
    pub fn authorize(&self, principal: &Principal, command: &Command) -> Result<(), Refusal> {
        let rule = match principal {
            _ if matches!(command, Command::As { .. } | Command::Authorized { .. } | Command::FromHost { .. }) => {
                "a command has one principal"
            }
            Principal::Member(_) if !self.allows(principal, command) => "a member acts only for its own machine",
            Principal::Program(_) if !self.allows(principal, command) => {
                "a program acts only within its token's roles, and on its own sessions"
            }
            _ => return Ok(()),
        };
        let what = match command {
            Command::Acquire(acquire) | Command::AcquireOpening { acquire, .. } => format!("lease/{}", acquire.lease),
            other => other.name().to_owned(),
        };
        Err(Refusal::Denied(format!("{principal} may not request {what}: {rule}")))
    }

    fn allows(&self, principal: &Principal, command: &Command) -> bool {
        let is_member = |machine: &MachineName| matches!(principal, Principal::Member(member) if member == machine);
        match command {
            Command::Atomic { commands, .. } => {
                // Conditions reveal the state.
                self.grants(principal, &Permission::Look) && commands.iter().all(|part| self.allows(principal, part))
            }

            Command::OpenSession { .. } => self.grants(principal, &Permission::Look),
            Command::ReportProgram { session, .. } => {
                self.grants(principal, &Permission::Look) && self.may_use(principal, *session)
            }
            Command::EndSession { session } => self.may_use(principal, *session),
            Command::AcquireOpening { acquire, .. } => self.may_hold(principal, &acquire.lease),
            Command::Acquire(acquire) => {
                self.may_hold(principal, &acquire.lease) && self.may_use(principal, acquire.session)
            }
            Command::Withdraw { lease, session, .. } => {
                self.may_hold(principal, lease) && self.may_use(principal, *session)
            }
            Command::Release { lease, token } => {
                let grant = self.lease(lease).and_then(Lease::grant).filter(|grant| grant.token == *token);
                self.may_hold(principal, lease) && grant.is_none_or(|grant| self.may_use(principal, grant.session))
            }

            Command::Timer(command) => command.is_allowed(self, principal),
            Command::ReportServer { server, token, .. } => {
                matches!(principal, Principal::Member(_)) && self.machine_of(server, *token).is_none_or(is_member)
            }
            Command::Service(report) if report.is_report() => {
                matches!(principal, Principal::Member(_))
                    && self.activation(&report.service).is_none_or(|at| is_member(&at.machine))
            }

            _ => match command.info().proposer {
                Proposer::Leader(_) | Proposer::Node => false,
                Proposer::Agent(machine) => machine.is_some_and(is_member),
                Proposer::Client(Some(session)) if !self.may_use(principal, session) => false,
                Proposer::KeyUser if self.key_access_of(principal).permits_command(command) == Some(true) => true,
                Proposer::Client(_) | Proposer::Operator | Proposer::KeyUser => {
                    self.grants(principal, &Permission::Look)
                        && self.needs(command).iter().all(|need| self.grants(principal, need))
                }
            },
        }
    }

    /// Returns whether the principal is a program whose token has this permission.
    #[must_use]
    pub fn grants(&self, principal: &Principal, need: &Permission) -> bool {
        matches!(principal, Principal::Program(name) if self.access().tokens.get(name).is_some_and(|token| token.may(need)))
    }

    /// Returns whether a member or a program may renew, end or add to a session. A session that is not open needs no
    /// protection.
    #[must_use]
    pub fn may_use(&self, principal: &Principal, id: SessionId) -> bool {
        match (self.session(id).map(|_| self.session_machine(id)), self.opener(id)) {
            (None, _) => matches!(principal, Principal::Member(_)) || self.grants(principal, &Permission::Look),
            (Some(Some(machine)), _) => matches!(principal, Principal::Member(own) if own == machine),
            (Some(_), Some(opener)) => match opener {
                Principal::Token(name) if principal.token() == Some(name) => true,
                Principal::Token(_) | Principal::RevokedToken(_) => self.grants(principal, &Permission::Operate),
                opener => opener == principal,
            },
            // It was opened without a token, or through the HTTP API below feature level 22.
            (Some(_), None) => self.needs_to_use(id).iter().all(|need| match need {
                Permission::Hold(lease) => self.may_hold(principal, lease),
                need => self.grants(principal, need),
            }),
        }
    }

    /// A member holds only the leases of its agent: a drain slot, and the right to manage it by ssh.
    fn may_hold(&self, principal: &Principal, lease: &LeaseName) -> bool {
        match (principal, lease.as_str().split_once('/')) {
            (Principal::Member(_), Some(("config-drain", slot))) => slot.parse::<u32>().is_ok(),
            (Principal::Member(member), Some(("remote", machine))) => member.as_str() == machine,
            _ => self.grants(principal, &self.needs_to_acquire(lease)),
        }
    }

    /// Holding one of the agents' leases would keep them from their work.
    fn needs_to_acquire(&self, lease: &LeaseName) -> Permission {
        if has_shares(self) && self.is_agent_lease(lease) {
            Permission::Operate
        } else {
            Permission::Hold(lease.clone())
        }
    }

    fn machine_of(&self, server: &ServerName, token: FencingToken) -> Option<&MachineName> {
        match &self.server(server)?.placement {
            Placement::Assigned(at) if at.token == token => Some(&at.machine),
            Placement::Expired(at) if at.token == token => Some(&at.machine),
            _ => None,
        }
    }

    /// Returns the permissions that an access token needs for a command. A `keys:PREFIX` role may do instead.
    #[must_use]
    pub fn needs(&self, command: &Command) -> Vec<Permission> {
        match command {
            Command::OpenSession { .. } => vec![Permission::HoldSome],
            Command::AcquireOpening { acquire, .. } => vec![self.needs_to_acquire(&acquire.lease)],
            // A session is renewed as a whole, so only a caller that could renew it may add to it.
            Command::Acquire(acquire) => {
                let mut needs = self.needs_to_use(acquire.session);
                needs.push(self.needs_to_acquire(&acquire.lease));
                needs
            }
            Command::Withdraw { lease, .. } | Command::Release { lease, .. } => vec![Permission::Hold(lease.clone())],
            Command::EndSession { session } => self.needs_to_use(*session),
            Command::Named(_) if SignInCommand::of(command).is_some() => vec![Permission::Look],
            Command::Publish { sets, .. } => {
                sets.iter().map(|publish| Permission::Publish(publish.set.clone())).collect()
            }
            Command::SteerRollout { set, .. } | Command::Resync { set, .. } => vec![Permission::Publish(set.clone())],
            Command::ChangeToken { .. }
            | Command::Tls(_)
            | Command::As { .. }
            | Command::Authorized { .. }
            | Command::FromHost { .. } => {
                vec![Permission::Administer]
            }
            Command::Atomic { commands, .. } => commands.iter().flat_map(|part| self.needs(part)).collect(),
            Command::Named(named) if matches!(named.get(), Ok(NamedCommand::Notify(_))) => vec![Permission::Administer],
            _ if CreateKeyToken::of(command).is_some() => vec![Permission::Administer],
            _ => vec![Permission::Operate],
        }
    }

    fn needs_to_use(&self, id: SessionId) -> Vec<Permission> {
        let leases = match self.session(id) {
            Some(_) if self.session_machine(id).is_some() || self.kv.lease_of(id).is_some() => {
                return vec![Permission::Operate];
            }
            Some(session) if !session.leases.is_empty() => Some(&session.leases),
            _ => self.leases.awaited_by(id).filter(|awaited| !awaited.is_empty()),
        };
        leases.map_or(vec![Permission::HoldSome], |leases| leases.iter().cloned().map(Permission::Hold).collect())
    }
}
