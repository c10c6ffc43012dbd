//! Reads the command of a `script` or `notify` directive, and joins commands for a shell.
//!
//! keepalived splits such a line twice: first into the keyword, the command and its user, and then the command into
//! arguments. It runs the program without a shell.

use super::gaps;
use super::tree::Directive;
use crate::report::Directives;

/// Returns the arguments of a directive's command, and the words after the command. The program has an absolute path.
pub(super) fn read(directive: &Directive, directives: &mut Directives) -> (Option<Vec<String>>, Vec<String>) {
    let mut words = split(&directive.text, false).unwrap_or_default().into_iter().skip(1);
    let argv = words.next().and_then(|command| split(&command, true)).unwrap_or_default();
    let rest = words.collect();

    // `</dev/tcp/HOST/PORT` is the one form for which keepalived starts a shell.
    let joined = argv.concat();
    if let Some(path) = joined.strip_prefix('<').filter(|path| path.starts_with('/') && is_plain(path)) {
        return (Some(["/bin/bash", "-c", "exec <\"$0\"", path].map(String::from).into()), rest);
    }

    let is_program = |program: &String| match program.strip_prefix('/') {
        Some(path) => !path.contains('$'),
        None => is_plain(program) && !program.starts_with('-') && !program.contains(['/', ':']),
    };
    if !argv.first().is_some_and(is_program) || joined.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        directives.needs_work(directive.id, gaps::NO_PROGRAM);
        return (None, Vec::new());
    }

    if argv.iter().any(|word| is_shell_operator(word)) {
        directives.needs_work(directive.id, gaps::SHELL_SYNTAX);
    }
    if names_keepalived(&argv) {
        directives.needs_work(directive.id, gaps::USES_KEEPALIVED);
    }

    // keepalived searches PATH, but hooks and standby checks need an absolute path.
    let search = (!argv[0].starts_with('/')).then(|| "/usr/bin/env".to_owned());
    (Some(search.into_iter().chain(argv).collect()), rest)
}

/// Returns whether a command has keepalived among its arguments.
pub(super) fn names_keepalived(argv: &[String]) -> bool {
    let mut words = argv.iter().skip(1).flat_map(|word| word.split([' ', ';']));
    words.any(|word| word.trim_end_matches(".service") == "keepalived")
}

/// Returns whether a word of a command names a file that is copied with keepalived's own.
pub(super) fn is_copied(word: &str) -> bool {
    word.starts_with("/etc/keepalived/") && is_plain(word)
}

/// Returns whether a script's text seems to stop keepalived, which is a common way to give up the address.
pub(super) fn stops_keepalived(script: &[u8]) -> bool {
    let is_name =
        |word: &str| ["keepalived", "keepalived.service", "keepalived.pid"].iter().any(|name| word.ends_with(name));
    String::from_utf8_lossy(script).lines().filter(|line| !line.trim_start().starts_with('#')).any(|line| {
        let mut words = line.split(|c: char| c.is_whitespace() || ";&|)>`'\"".contains(c));
        ["stop", "kill", "restart"].iter().any(|verb| line.contains(verb)) && words.any(is_name)
    })
}

fn is_shell_operator(word: &str) -> bool {
    let is_redirection = word.trim_start_matches(['1', '2', '&']).starts_with(['>', '<']);
    ["|", "||", "&", "&&"].contains(&word) || !word.contains(' ') && (is_redirection || word.ends_with(';'))
}

/// Returns whether a shell takes a word literally, in any position.
fn is_plain(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+:,".contains(c))
}

/// Returns a shell command that runs a program with exactly these arguments.
pub(super) fn for_shell(argv: &[String]) -> String {
    let quote =
        |word: &String| if is_plain(word) { word.clone() } else { format!("'{}'", word.replace('\'', "'\\''")) };
    argv.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Splits text at white space outside single and double quotes. Without `unescapes`, backslashes stay for the next
/// split. Returns nothing if a quote or an escape is incomplete.
fn split(text: &str, unescapes: bool) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut rest = text;
    while let Some(character) = pop_char(&mut rest) {
        match character {
            '\\' if unescapes => word.get_or_insert_default().push(unescape(&mut rest)?),
            '\\' => word.get_or_insert_default().extend(['\\', pop_char(&mut rest)?]),
            _ if quote == Some(character) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if quote.is_none() && character.is_ascii_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

fn pop_char(text: &mut &str) -> Option<char> {
    let first = text.chars().next()?;
    *text = &text[first.len_utf8()..];
    Some(first)
}

/// Reads the C escape after a backslash. A byte above ASCII becomes U+FFFD, because a spec holds only UTF-8.
fn unescape(rest: &mut &str) -> Option<char> {
    let (digits, radix, max) = rest.strip_prefix('x').map_or((*rest, 8, 3), |hex| (hex, 16, 2));
    let length = digits.chars().take(max).take_while(|digit| digit.is_digit(radix)).count();
    if let Ok(code) = u32::from_str_radix(&digits[..length], radix) {
        *rest = &digits[length..];
        return Some(char::from_u32(code).filter(char::is_ascii).unwrap_or(char::REPLACEMENT_CHARACTER));
    }
    Some(match pop_char(rest)? {
        'a' => '\x07',
        'b' => '\x08',
        'c' => char::from_u32(u32::from(pop_char(rest)?) & 0x1f)?,
        'E' => '\x1b',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        other => other,
    })
}
