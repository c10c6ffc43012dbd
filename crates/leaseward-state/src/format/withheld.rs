//! Makes a spec unusable for an agent that cannot read its extension.
//!
//! Released orders have no way to refuse one object, so its program is replaced by one that cannot exist.

use std::sync::Arc;

use super::options_spelling::Text;
use crate::config::spec::SetSpec;
use crate::name::{ServerName, ServiceName, SetName, TimerName};
use crate::server::{Hook, ServerSpec};
use crate::service::ServiceSpec;
use crate::timer::TimerSpec;

/// It appears in the agent's error.
const PROGRAM: &str = "/dev/null/this-spec-needs-a-newer-leaseward-on-this-machine";

/// A spec in an order.
pub enum OrderedSpec<'a> {
    /// Of a server.
    Server(&'a ServerName, &'a mut ServerSpec),
    /// Of a service.
    Service(&'a ServiceName, &'a mut Arc<ServiceSpec>),
    /// Of a timer.
    Timer(&'a TimerName, &'a mut Arc<TimerSpec>),
    /// Of a config set, with its directory.
    Set(&'a SetName, &'a mut Arc<SetSpec>, &'a mut Option<String>),
}

impl OrderedSpec<'_> {
    pub(crate) fn withhold(self) {
        let command = vec![PROGRAM.to_owned()];
        match self {
            Self::Server(_, spec) => {
                spec.command = command;
                // Unreadable options fail the start before any mount or address is set up.
                spec.spelling.0 = Text::Unreadable("".into());
                *spec = spec.without_extension();
            }
            Self::Service(_, spec) => Arc::make_mut(spec).activate = command,
            Self::Timer(_, spec) => Arc::make_mut(spec).command = command,
            Self::Set(_, spec, _) => Arc::make_mut(spec).check = Some(Hook::new(command, 1_000)),
        }
    }

    pub(crate) fn is_withheld(&self) -> bool {
        match self {
            Self::Server(_, spec) => spec.command == [PROGRAM],
            Self::Service(_, spec) => spec.activate == [PROGRAM],
            Self::Timer(_, spec) => spec.command == [PROGRAM],
            Self::Set(_, spec, _) => spec.is_withheld(),
        }
    }
}

impl SetSpec {
    /// Returns whether the policy has settings that did not reach this agent.
    #[doc(hidden)]
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.check.as_ref().is_some_and(|hook| hook.command == [PROGRAM])
    }
}
