//! Settings of hooks and command checks that are stored as a prefix of their command.
//!
//! The layouts of [`Hook`] and [`crate::server::Probe`] are released, on disk and on the wire. The prefixes are:
//! - `/usr/bin/env LEASEWARD_SUCCESS_CODES=0,7` and `/usr/bin/env LEASEWARD_CHECK_CONTEXT=host`. An agent of an earlier
//!   release can still run such a command.
//! - `/dev/null/user NAME`, after the success codes. An earlier release fails to execute it, instead of running the
//!   hook as root.

use crate::server::{CheckContext, Hook, HookStep, ServerSpec};

const ENV: &str = "/usr/bin/env";
const ASSIGNMENT: &str = "LEASEWARD_SUCCESS_CODES=";
const USER: &str = "/dev/null/user";

impl CheckContext {
    /// Returns the stored form of a command that runs in this context.
    #[must_use]
    pub fn prefix(self, argv: &[String]) -> Vec<String> {
        let name = if self == Self::Host { "host" } else { "server" };
        [&[ENV.to_owned(), format!("LEASEWARD_CHECK_CONTEXT={name}")], argv].concat()
    }

    /// Splits a stored command into its context, if it names one, and the program with its arguments.
    #[must_use]
    pub fn split(command: &[String]) -> (Option<Self>, &[String]) {
        let split = |context: Self| Some((Some(context), command.strip_prefix(&context.prefix(&[])[..])?));
        split(Self::Server).or_else(|| split(Self::Host)).unwrap_or((None, command))
    }
}

impl HookStep {
    /// Returns the success codes of a stored hook that lists none. Such a hook predates feature level 31, when 4 meant
    /// "already done". That proves no death, because wget and others use 4 for a failure.
    #[must_use]
    pub fn unlisted_success_codes(self) -> &'static [u8] {
        if self == Self::Fence { &Hook::DEFAULT_SUCCESS_CODES } else { &[0, 4] }
    }
}

impl ServerSpec {
    /// Returns the spec with the default success codes in each hook that lists none, unless `stored` has that hook.
    pub(crate) fn with_listed_codes(&self, stored: Option<&Self>) -> Self {
        let mut spec = self.clone();
        for (step, hook) in &mut spec.hooks {
            if hook.success_codes().is_none() && stored.and_then(|stored| stored.hooks.get(step)) != Some(hook) {
                *hook = hook.clone().with_success_codes(&Hook::DEFAULT_SUCCESS_CODES);
            }
        }
        spec
    }
}

impl Hook {
    /// The success codes that a new hook gets if it lists none.
    pub const DEFAULT_SUCCESS_CODES: [u8; 1] = [0];

    /// Returns this hook, succeeding with exactly these exit codes.
    #[must_use]
    pub fn with_success_codes(self, codes: &[u8]) -> Self {
        let codes: Vec<String> = codes.iter().map(u8::to_string).collect();
        let prefix = [ENV.to_owned(), format!("{ASSIGNMENT}{}", codes.join(","))];
        Self { command: [&prefix, self.after_codes()].concat(), ..self }
    }

    /// Returns the success codes that the operator listed, if any.
    #[must_use]
    pub fn success_codes(&self) -> Option<Vec<u8>> {
        let [program, assignment, ..] = self.command.as_slice() else { return None };
        let codes = assignment.strip_prefix(ASSIGNMENT).filter(|_| program == ENV)?;
        codes.split_terminator(',').map(|code| code.parse().ok()).collect()
    }

    /// Returns the program and its arguments.
    #[must_use]
    pub fn argv(&self) -> &[String] {
        &self.after_codes()[if self.user().is_some() { 2 } else { 0 }..]
    }

    /// Returns this hook, running as `user`.
    #[must_use]
    pub fn with_user(self, user: &str) -> Self {
        let codes = &self.command[..self.command.len() - self.after_codes().len()];
        Self { command: [codes, &[USER.to_owned(), user.to_owned()], self.argv()].concat(), ..self }
    }

    /// Returns the user that the hook runs as, if it is not the agent's.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        let [program, user, ..] = self.after_codes() else { return None };
        (program == USER).then_some(user)
    }

    fn after_codes(&self) -> &[String] {
        if self.success_codes().is_some() { &self.command[2..] } else { &self.command }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_replace_earlier_ones_and_leave_the_command_alone() {
        let plain = Hook { command: vec![ENV.into(), "A=1".into(), "/bin/true".into()], timeout_ms: 1 };
        assert_eq!((plain.success_codes(), plain.argv()), (None, &plain.command[..]));
        for codes in [&[][..], &[0], &[0, 7]] {
            let hook = plain.clone().with_success_codes(&[9]).with_success_codes(codes);
            assert_eq!((hook.success_codes().as_deref(), hook.argv()), (Some(codes), &plain.command[..]));
        }
    }
}
