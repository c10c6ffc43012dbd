//! The exit codes that count as the success of a hook.
//!
//! The layout of [`Hook`] is released, on disk and on the wire, so the list is stored as a prefix of the command:
//! `/usr/bin/env LEASEWARD_SUCCESS_CODES=0,7 PROGRAM…`. An agent of an earlier release can still run that command.

use super::Hook;

const ENV: &str = "/usr/bin/env";
const ASSIGNMENT: &str = "LEASEWARD_SUCCESS_CODES=";

impl Hook {
    /// The success codes of a hook that lists none: done, and already done.
    pub const DEFAULT_SUCCESS_CODES: [u8; 2] = [0, 4];

    /// Returns this hook, succeeding with exactly these exit codes.
    #[must_use]
    pub fn with_success_codes(self, codes: &[u8]) -> Self {
        let codes: Vec<String> = codes.iter().map(u8::to_string).collect();
        let prefix = [ENV.to_owned(), format!("{ASSIGNMENT}{}", codes.join(","))];
        Self { command: [&prefix, self.argv()].concat(), ..self }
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
