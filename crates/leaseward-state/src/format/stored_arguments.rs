//! Finds the secrets in the reasons that release 0.1.2 and earlier ones stored. Those quoted the whole command of a
//! mount and of a config set's hook, and a check's URL.

use crate::code::Code;
use crate::failure::Failure;
use crate::text::{HIDDEN, without_credentials};

/// How the cause of a failure begins, after the command.
const CAUSES: [&str; 6] = [": exit ", ": exited with ", ": killed", ": signal ", ": terminated by ", ": timed out"];

impl Failure {
    /// Drops the arguments and credentials that an earlier release quoted in the reason.
    #[must_use]
    pub fn without_stored_arguments(&self) -> Self {
        // The command follows a code, which is this failure's own or one that its reason quotes.
        let text = self.without_output().to_string();
        let public = match quoted_arguments(&text) {
            Some(start) => {
                // A shortened reason may end among the arguments.
                let end = CAUSES.iter().filter_map(|cause| text[start..].rfind(cause)).max();
                format!("{} {HIDDEN}{}", &text[..start], end.map_or("", |end| &text[start + end..]))
            }
            None => {
                match text.split_once("check.http `").and_then(|(before, url)| Some((before, url.rsplit_once('`')?))) {
                    Some((before, (url, after))) => format!("{before}check.http `{}`{after}", without_credentials(url)),
                    None => return self.clone(),
                }
            }
        };
        Self { output: self.output.clone(), ..Self::from(public) }
    }
}

/// Returns where the arguments of a quoted command begin.
fn quoted_arguments(reason: &str) -> Option<usize> {
    let hook = [(Code::CheckFailed, "check"), (Code::ReloadFailed, "reload")].into_iter().find_map(|(code, hook)| {
        let (_, command) = reason.split_once(&format!("{code}: {hook} failed: "))?;
        let (program, rest) = command.split_once(' ')?;
        let is_for_server = ["in server ", "of server ", "to server "].iter().any(|words| rest.starts_with(words));
        (!program.ends_with(':') && !is_for_server).then_some(reason.len() - rest.len() - 1)
    });
    let begins_clause = |at: &usize| *at == 0 || reason[..*at].ends_with(": ") || reason[..*at].ends_with('(');
    let mount = reason.find("mount -t ").filter(begins_clause).map(|at| at + "mount".len());
    hook.into_iter().chain(mount).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_reason_has_no_output_and_no_stored_arguments() {
        for (stored, shown) in [
            ("pre_start: /bin/hook: exit 1; output: hunter2", "pre_start: /bin/hook: exit 1"),
            ("mount: mount -t cifs -o password=a: exit hunter2 //nas/a /a: exit 32", "mount: mount (hidden): exit 32"),
            ("mount: mount -t cifs -o password=hunt", "mount: mount (hidden)"),
            (
                "m1 (LW0811: check failed: db -p hunter2: exited with 1)",
                "m1 (LW0811: check failed: db (hidden): exited with 1)",
            ),
            ("LW0812: reload failed: db hunter2 in server web: exit 1", "LW0812: reload failed: db (hidden): exit 1"),
            ("check.http `https://a:hunter2@h/` is not http", "check.http `https://(hidden)@h/` is not http"),
        ] {
            assert_eq!(Failure::from(stored).public(), shown);
            assert_eq!(Failure::from(shown).public(), shown);
        }
        for current in [
            "mount: mount /a: exit 32",
            "run `mount -t bpf bpf /sys/fs/bpf`",
            "LW0811: check failed: nginx: exited with 1; output: mount -t x",
            "LW0812: reload failed: SIGHUP to server web: timed out",
            "health check failed: HTTP status 500",
        ] {
            assert_eq!(Failure::from(current).without_stored_arguments().to_string(), current);
        }
    }
}
