//! Shows commands, addresses and the reasons of failures without the secrets that they can hold. Pure.
//!
//! Any argument and any output can be a password, so these functions keep what is known to be safe, and drop the rest.

use crate::Code;
use crate::legacy::error_text::split_hook_output;

/// Stands for a value that may be a secret.
pub const HIDDEN: &str = "(hidden)";

/// How the cause of a failure begins, after the command.
const CAUSES: [&str; 6] = [": exit ", ": exited with ", ": killed", ": signal ", ": terminated by ", ": timed out"];

/// Returns the program of a command. A whole command line that was written as one argument keeps only its first word.
#[must_use]
pub fn program_name(argv: &[String]) -> String {
    let program = argv.first().map_or("", String::as_str);
    program.split_once(char::is_whitespace).map_or_else(|| program.to_owned(), |(name, _)| format!("{name} {HIDDEN}"))
}

/// Hides the user information and the parameters of a URL, or of a mount's source such as `//user:password@host/share`.
#[must_use]
pub fn without_credentials(address: &str) -> String {
    let is_path = address.starts_with('/') && !address.starts_with("//");
    if is_path {
        return address.to_owned();
    }
    let is_scheme =
        |text: &str| text.is_empty() || text.strip_suffix(':').is_some_and(|it| !it.contains([':', '@', '=']));
    let start = address.split_once("//").filter(|(scheme, _)| is_scheme(scheme)).map_or(0, |(it, _)| it.len() + 2);
    let (scheme, rest) = address.split_at(start);

    // Parameters follow a `?`, or are a list of assignments, as in the sources of FUSE file systems.
    let list = rest.find([',', ';']).filter(|at| rest[*at..].contains('='));
    let parameters = rest.find('?').into_iter().chain(list).min();
    let (place, tail) =
        parameters.map_or((rest, String::new()), |at| (&rest[..at], format!("{}{HIDDEN}", &rest[at..=at])));
    match rest.rfind('@') {
        None => format!("{scheme}{place}{tail}"),
        Some(at) if at < place.len() => format!("{scheme}{HIDDEN}{}{tail}", &place[at..]),
        // Either the password holds a separator, or a parameter holds the `@`.
        Some(_) => format!("{scheme}{HIDDEN}"),
    }
}

/// Returns the reason of a failure for those who may not read logs: in events, notifications and the process's log.
#[must_use]
pub fn public_reason(text: &str) -> String {
    without_stored_arguments(split_hook_output(text).0)
}

/// Drops the arguments from a reason that release 0.1.2 or an earlier one wrote. Those quoted the whole command of a
/// mount and of a config set's hook, and a check's URL.
#[must_use]
pub fn without_stored_arguments(text: &str) -> String {
    let reason = split_hook_output(text).0;
    let public = match quoted_arguments(reason) {
        Some(start) => {
            // A shortened reason may end among the arguments.
            let end = CAUSES.iter().filter_map(|cause| reason[start..].rfind(cause)).max();
            format!("{} {HIDDEN}{}", &reason[..start], end.map_or("", |end| &reason[start + end..]))
        }
        None => match reason.split_once("check.http `").and_then(|(before, url)| Some((before, url.rsplit_once('`')?)))
        {
            Some((before, (url, after))) => format!("{before}check.http `{}`{after}", without_credentials(url)),
            None => reason.to_owned(),
        },
    };
    public + &text[reason.len()..]
}

/// Returns where the arguments of a quoted command begin.
fn quoted_arguments(reason: &str) -> Option<usize> {
    let hook = [(Code::CheckFailed, "check"), (Code::ReloadFailed, "reload")].into_iter().find_map(|(code, hook)| {
        let (_, command) = reason.split_once(&code.message(format_args!("{hook} failed: ")))?;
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
    fn address_loses_its_user_information_and_parameters() {
        for (address, shown) in [
            ("/dev/disk/by-id/a@b?c", "/dev/disk/by-id/a@b?c"),
            ("UUID=1234", "UUID=1234"),
            ("mon1,mon2:/data", "mon1,mon2:/data"),
            ("http://host:80/health", "http://host:80/health"),
            ("//ann:hunter2@nas/share", "//(hidden)@nas/share"),
            ("ann:hunter2//x@nas:/export", "(hidden)@nas:/export"),
            ("http://ann:p@ss/hunter2@host/a?key=hunter2", "http://(hidden)@host/a?(hidden)"),
            ("http://ann:hunter2?x@host/", "http://(hidden)"),
            ("http://host/?key=a@hunter2", "http://(hidden)"),
            (":s3,secret_access_key=hunter2:bucket", ":s3,(hidden)"),
        ] {
            assert_eq!(without_credentials(address), shown);
            assert_eq!(without_credentials(shown), shown);
        }
    }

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
            assert_eq!(public_reason(stored), shown);
            assert_eq!(public_reason(shown), shown);
        }
        for current in [
            "mount: mount /a: exit 32",
            "run `mount -t bpf bpf /sys/fs/bpf`",
            "LW0811: check failed: nginx: exited with 1; output: mount -t x",
            "LW0812: reload failed: SIGHUP to server web: timed out",
            "health check failed: HTTP status 500",
        ] {
            assert_eq!(without_stored_arguments(current), current);
        }
    }
}
