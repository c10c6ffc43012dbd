//! An authenticated caller, and the check of each command against the caller's roles.

use std::sync::Arc;

use leaseward_raft::net::origin::Origin;
use leaseward_state::access::{AccessToken, CreateKeyToken, Permission, Role, SignInSecret, signed_in};
use leaseward_state::audit::Principal;
use leaseward_state::config::rollout::Pin;
use leaseward_state::{Code, Command, SessionId, State as ClusterState, TokenName, UnixMillis};

use crate::problem;
use crate::response::Fault;

/// An identified caller.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(super) name: String,
    pub(super) token: Arc<AccessToken>,
    /// The connection's origin, for an unprivileged local user without a token.
    pub(super) origin: Option<Arc<Origin>>,
    /// The console sign-in that it presented in place of the token's own secret.
    pub(crate) sign_in: Option<SignInSecret>,
}

impl Caller {
    pub(crate) fn signed_in(
        state: &ClusterState,
        name: &TokenName,
        secret: SignInSecret,
        now: UnixMillis,
    ) -> Option<Self> {
        let token = Arc::new(signed_in(state, name, secret, now)?);
        Some(Self { name: name.to_string(), token, origin: None, sign_in: Some(secret) })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn roles(&self) -> &[Role] {
        &self.token.roles
    }

    /// Returns all its roles as text, with those for keys.
    pub(crate) fn role_names(&self, state: &ClusterState) -> Vec<String> {
        match self.token() {
            Some((name, _)) => state.role_names(&name, self.roles()),
            None => self.roles().iter().map(ToString::to_string).collect(),
        }
    }

    /// Returns its token, unless it is a local user without one.
    pub(super) fn token(&self) -> Option<(TokenName, &AccessToken)> {
        TokenName::new(self.name.as_str()).ok().map(|name| (name, &*self.token))
    }

    pub(super) fn authorize(&self, permission: &Permission) -> Result<(), Fault> {
        if self.token.may(permission) {
            return Ok(());
        }
        if let Some(origin) = &self.origin {
            return Err(problem::of(Code::PermissionDenied, origin.refusal()).into());
        }
        let roles: Vec<String> = self.token.roles.iter().map(ToString::to_string).collect();
        let action = match permission {
            Permission::Look => "reading needs a role other than metrics".to_owned(),
            Permission::Publish(set) => format!("changing config/{set} needs publisher:{set}, operator or admin"),
            Permission::PublishSome => "uploading content needs publisher:SET, operator or admin".to_owned(),
            Permission::Hold(lease) => format!("lease/{lease} needs holder:PREFIX, operator or admin"),
            Permission::HoldSome => "this request needs holder:PREFIX, publisher:SET, operator or admin".to_owned(),
            Permission::Operate => "this request needs operator or admin".to_owned(),
            Permission::Administer => "this request needs admin".to_owned(),
        };
        Err(problem::of(Code::PermissionDenied, format!("{action}; token {} has only {}", self.name, roles.join(", ")))
            .into())
    }

    /// Refuses a command that the caller may not propose.
    pub(crate) fn authorize_command(&self, state: &ClusterState, command: &Command) -> Result<(), Fault> {
        match self.token().and_then(|(name, _)| state.key_access(&name).permits_command(command)) {
            Some(true) => return Ok(()),
            Some(false) => {
                let (name, roles) = (&self.name, self.role_names(state).join(", "));
                let reason = format!("these keys need keys:PREFIX, operator or admin; token {name} has only {roles}");
                return Err(problem::of(Code::PermissionDenied, reason).into());
            }
            None => {}
        }
        state.needs(command).iter().try_for_each(|permission| self.authorize(permission))?;
        match self.token() {
            Some((name, _)) => {
                let principal = Principal::Token(name);
                state
                    .check_owner(&principal, command)
                    .and_then(|()| state.check_publisher(&principal, command))
                    .map_err(|refusal| problem::of_refusal(&refusal, state).into())
            }
            None if state.disturbs_agents(command) => self.authorize(&Permission::Operate),
            None => Ok(()),
        }
    }

    /// Refuses to renew a session that the caller could not end. Keeping a dead holder's session alive would keep its
    /// leases from all other clients.
    pub(crate) fn authorize_renewal(&self, state: &ClusterState, session: SessionId) -> Result<(), Fault> {
        self.authorize_command(state, &Command::EndSession { session })
    }

    /// Adds the token's name to the author in a command, whatever name the caller gave.
    pub(crate) fn attribute_command(&self, command: &mut Command) {
        match command {
            Command::Publish { author, .. } => self.attribute_author(author),
            Command::SteerRollout { by, .. } | Command::ConfirmDead { by, .. } | Command::ChangeToken { by, .. } => {
                self.attribute_author(by);
            }
            Command::PinSet { pin: Some(Pin { by, .. }), .. } => self.attribute_author(by),
            Command::Atomic { commands, .. } => commands.iter_mut().for_each(|command| self.attribute_command(command)),
            _ => {}
        }
        if let Some(mut create) = CreateKeyToken::of(command).cloned() {
            self.attribute_author(&mut create.token.by);
            *command = create.into();
        }
        if let Command::ChangeToken { token: Some(token), by, .. } = command {
            token.by.clone_from(by);
        }
    }

    pub(super) fn attribute_author(&self, author: &mut String) {
        if author.is_empty() || *author == self.name {
            author.clone_from(&self.name);
        } else {
            *author = format!("{author} ({})", self.name);
        }
    }
}
