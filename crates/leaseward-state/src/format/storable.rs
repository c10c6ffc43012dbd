//! Refuses a new spec that no agent could run, or whose text would be read back as a setting.
//!
//! The check must come before the command is encoded: afterwards the text and the setting are the same bytes.

use super::hook::HookOf;
use super::probe;
use super::server_options::is_reserved_variable;
use crate::command::Command;
use crate::server::ServerSpec;
use crate::timer::TimerCommand;

/// Checks that an agent can run each spec in a command, and that it keeps its meaning when it is stored.
///
/// # Errors
/// The key that is wrong, and the fix.
pub fn check_specs(command: &Command) -> Result<(), String> {
    match command {
        Command::Atomic { commands, .. } => commands.iter().try_for_each(check_specs),
        Command::As { command, .. }
        | Command::Authorized { command, .. }
        | Command::FromHost { command, .. }
        | Command::Extended { put: command, .. } => check_specs(command),
        Command::PutServer { spec, .. } => spec.check_storable().and_then(|()| spec.check_runnable()),
        Command::PutSet { spec, .. } => spec.check_storable(),
        Command::Timer(timer) => match &**timer {
            TimerCommand::Put(_, spec, _) => spec.check_runnable(),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

impl ServerSpec {
    /// Checks that the spec keeps its meaning when it is stored.
    ///
    /// # Errors
    /// The key that cannot be stored, and the fix.
    pub fn check_storable(&self) -> Result<(), String> {
        if self.environment.keys().any(|name| is_reserved_variable(name)) {
            return Err("a name in `env` must not contain `=`".into());
        }
        for (step, hook) in &self.hooks {
            HookOf::Server.check(&format!("hooks.{}", step.name()), hook)?;
        }
        self.check.as_ref().map_or(Ok(()), |check| probe::check(&check.probe))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::Principal;
    use crate::server::{Hook, HookStep};

    #[test]
    fn command_that_resembles_a_user_is_refused_at_any_depth() {
        let mut spec = ServerSpec::new(["true"]);
        let command = ["/dev/null/user", "www", "/bin/id"].map(str::to_owned).to_vec();
        spec.hooks.insert(HookStep::PreStart, Hook::new(command, 1));
        let put = Command::PutServer { server: "web".parse().unwrap(), spec: spec.into(), if_version: None };
        let command = Box::new(Command::Atomic { conditions: Vec::new(), commands: vec![put] });
        let refusal = check_specs(&Command::As { principal: Principal::Anonymous(String::new()), command });
        assert!(refusal.unwrap_err().starts_with("`hooks.pre_start.command` cannot begin with `/dev/null/user www`"));
    }
}
