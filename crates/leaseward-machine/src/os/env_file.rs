//! Reads files of `NAME=value` lines, as systemd's `EnvironmentFile=` does. Nothing is expanded or executed.
//!
//! Invariants:
//! - An error never quotes the file, which often holds secrets.
//! - The agent reads the file as root. That gives the server's user nothing: what that user may have written reaches no
//!   program of another user, and a link that this user may have made opens no private file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::str::Chars;

use leaseward_os::{Account, Credentials};

use super::writable::first_writable;
use crate::limits::ENV_FILE_BYTES_MAX;

/// The content of an `env_file`.
#[derive(Debug, Default)]
pub(crate) struct EnvFile {
    pub(crate) variables: BTreeMap<String, String>,
    /// The file or directory through which the server's user can change the variables, if there is one.
    pub(crate) writable: Option<PathBuf>,
}

impl EnvFile {
    /// Returns a number that changes with the variables, but not with their order, quoting or comments.
    pub(crate) fn fingerprint(&self) -> u64 {
        let pairs: Vec<&str> = self.variables.iter().flat_map(|(name, value)| [name.as_str(), value]).collect();
        super::fnv1a(&pairs.join("\0"))
    }
}

/// Reads the file of a spec, if it names one. With a leading `-` on the path, a missing file is empty.
pub(crate) fn read(setting: Option<&str>, server: &Account) -> Result<EnvFile, String> {
    let Some(setting) = setting else { return Ok(EnvFile::default()) };
    let path = setting.trim_prefix('-');
    // The agent's own user has no privilege to gain.
    let user = server.credentials.as_ref();
    let writable = user.and_then(|user| first_writable(Path::new(path), user));
    let file = open(path, writable.as_deref().zip(user));
    match file.and_then(|file| leaseward_os::read_text_from(file, ENV_FILE_BYTES_MAX)) {
        Err(error) if error.kind() == ErrorKind::NotFound && path != setting => Ok(EnvFile::default()),
        Err(error) => Err(error.to_string()),
        Ok(text) => parse(&text).map(|variables| EnvFile { variables, writable }),
    }
    .map_err(|reason| format!("read env_file {path}: {reason}"))
}

/// Returns the variables for a hook that runs as `hook`.
///
/// # Errors
/// Why the hook must do without them.
pub(crate) fn read_for_hook(
    setting: &str,
    server_user: Option<&str>,
    hook: &Account,
) -> Result<BTreeMap<String, String>, String> {
    let server = Account::lookup(server_user)?;
    // `pre_start` may be what creates the file. The server's own start reports an unreadable one.
    let file = read(Some(setting), &server).unwrap_or_default();
    let uid = |account: &Account| account.credentials.as_ref().map(|user| user.uid);
    match file.writable.filter(|_| uid(hook) != uid(&server)) {
        Some(writable) => Err(format!(
            "the hook gets no variable of env_file, because user {} can write {}; let only root write that, or run \
             the hook as that user",
            server_user.unwrap_or_default(),
            writable.display()
        )),
        None => Ok(file.variables),
    }
}

/// Refuses what the owner of the directory could put there: a FIFO that blocks the caller, or a link to a secret.
fn open(path: &str, writable: Option<(&Path, &Credentials)>) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if metadata.file_type().is_fifo() {
        return Err(io::Error::other("it is a FIFO"));
    }
    let Some((writable, user)) = writable.filter(|(_, user)| metadata.uid() != user.uid.as_raw()) else {
        return Ok(file);
    };

    // The descriptor names what was opened, even if the link has changed since.
    let target = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let allows = |it: &std::fs::Metadata, bit: u32| {
        let shift = if it.uid() == user.uid.as_raw() { 6 } else { 3 * u32::from(user.is_in_group(it.gid())) };
        it.mode() & (bit << shift) != 0
    };
    let is_readable =
        allows(&metadata, 4) && target.ancestors().skip(1).all(|dir| dir.metadata().is_ok_and(|it| allows(&it, 1)));
    if is_readable || target.starts_with(writable) {
        return Ok(file);
    }
    Err(io::Error::other(format!(
        "the server's user can write {}, and a link there leads to a file that this user cannot read; set env_file to \
         the target of the link",
        writable.display()
    )))
}

pub(crate) fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let text = text.replace("\r\n", "\n");
    let (mut rest, mut variables) = (text.trim_start(), BTreeMap::new());
    while !rest.is_empty() {
        if rest.starts_with(['#', ';']) {
            rest = rest.split_once(['\n', '\r']).map_or("", |(_, rest)| rest.trim_start());
            continue;
        }

        let invalid = |reason| format!("line {}: {reason}", text[..text.len() - rest.len()].matches('\n').count() + 1);
        let (name, tail) = rest.trim_prefix("export ").split_once('=').unwrap_or_default();
        let name = name.trim_matches([' ', '\t']);
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(invalid("expected NAME=value; the file is not run as a shell script"));
        }

        let mut chars = tail.chars();
        let value = value(&mut chars).ok_or_else(|| invalid("a quote or an escape is not closed"))?;
        variables.insert(name.to_owned(), value);
        rest = chars.as_str().trim_start();
    }
    Ok(variables)
}

/// Reads to the end of the line. Quotes count only before the first unquoted character.
fn value(chars: &mut Chars<'_>) -> Option<String> {
    let (mut value, mut quote, mut is_bare) = (String::new(), None, false);
    // The length without trailing unquoted white space.
    let mut value_len = 0;
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None, '\n' | '\r') => break,
            (None, ' ' | '\t') => {
                value.extend(is_bare.then_some(c));
                continue;
            }
            (None, '"' | '\'') if !is_bare => quote = Some(c),
            (Some(open), _) if c == open => quote = None,
            (None | Some('"'), '\\') => match chars.next()? {
                '\n' => {}
                next if quote.is_none() || "\"\\`$".contains(next) => value.push(next),
                next => value.extend([c, next]),
            },
            _ => {
                is_bare |= quote.is_none();
                value.push(c);
            }
        }
        value_len = value.len();
    }
    value.truncate(value_len);
    quote.is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed() {
        for (text, expected) in [
            ("# it's a comment\r\n; another\r\n\r\nA=1\r\n", "1"),
            ("  export A = two words  \n", "two words"),
            ("A=\" $HOME \\\"x\\\" \\n \"", " $HOME \"x\" \\n "),
            ("A='a\\\nb'", "a\\\nb"),
            ("A=one \\\ntwo", "one two"),
            ("A=it's a=b#c", "it's a=b#c"),
            ("A=1\nA=\n", ""),
            ("# old Mac\rA=1\rA=2\r", "2"),
        ] {
            assert_eq!(parse(text), Ok(BTreeMap::from([("A".into(), expected.into())])), "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_line_but_not_its_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [&b"A=1\nsecret\nB=2"[..], b"\nB='secret", b"#\nB=secret\0", b"\xef\xbb\xbf#\nB=secret\xe9"] {
            std::fs::write(&file, bytes).unwrap();
            let reason = read(file.path().to_str(), &Account::default()).unwrap_err();
            assert!(reason.contains(": line 2") && !reason.contains("secret"), "{reason}");
        }
    }

    #[test]
    fn only_an_optional_file_may_be_missing() {
        let read = |path| read(Some(path), &Account::default()).map(|file| file.variables);
        assert_eq!(read("-/no/such/file"), Ok(BTreeMap::new()));
        assert!(read("/no/such/file").unwrap_err().contains("/no/such/file"));
        assert!(read("/dev/zero").unwrap_err().contains("larger"));
    }

    #[test]
    fn servers_user_gains_nothing_through_the_file() {
        let Some(server) = Account::lookup(Some("daemon")).ok().filter(|it| it.credentials.is_some()) else {
            leaseward_test_support::left_out!("files of another user need root");
            return;
        };
        let dir = tempfile::tempdir().unwrap();
        let script = "umask 022; chmod 755 .; mkdir -p root home/sub; mkdir -m 1777 sticky
            for file in root/env root/secret root/owned root/group root/other-group root/all home/env home/sub/env \
                sticky/env sticky/owned; do echo A=1 >$file; done
            chown daemon home root/owned sticky/owned; chgrp daemon root/group
            chmod 664 root/*group; chmod 666 root/all; chmod 600 root/secret home/env
            ln -s ../root/env root/link; ln -s ../home/env root/to-home; ln -s ../root/env home/public
            ln -s ../root/secret home/secret; ln -s ../root home/dir";
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-ec", script]).current_dir(&dir).status().unwrap().success());
        let path = |name: &str| dir.path().join(name).display().to_string();
        let count = |name, hook| read_for_hook(&path(name), Some("daemon"), hook).map(|variables| variables.len());

        let root = Account::default();
        for name in ["root/env", "root/secret", "root/link", "root/other-group", "sticky/env"] {
            assert_eq!(count(name, &root), Ok(1), "{name}");
        }
        let in_home = ["home/env", "home/sub/env", "home/public", "root/to-home"];
        for name in ["root/owned", "root/group", "root/all", "sticky/owned"].into_iter().chain(in_home) {
            assert!(count(name, &root).unwrap_err().contains("user daemon can write"), "{name}");
            assert_eq!(count(name, &server), Ok(1), "{name}");
        }
        for name in ["home/secret", "home/dir/secret"] {
            assert!(read(Some(&path(name)), &server).unwrap_err().contains("cannot read"), "{name}");
        }
    }
}
