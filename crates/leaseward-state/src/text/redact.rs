//! Shows commands and addresses without the secrets that they can hold. Pure.
//!
//! Any argument can be a password, so these functions keep what is known to be safe, and drop the rest.

/// Stands for a value that may be a secret.
pub const HIDDEN: &str = "(hidden)";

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
}
