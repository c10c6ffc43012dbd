//! Turns lines into nested directives. As in keepalived, a brace outside double quotes also ends a line.

use super::lines::{Line, has_password};
use crate::input::{FIX_CORRECT, ImportError};
use crate::limits::DEPTH_MAX;
use crate::report::{Directives, Id};

/// A keyword with its values, and its block if it has one.
pub(super) struct Directive {
    pub(super) id: Id,
    /// The directive as written. Scripts have their own rules for quotes.
    pub(super) text: String,
    /// At least one word.
    pub(super) words: Vec<String>,
    pub(super) children: Vec<Self>,
    has_block: bool,
}

impl Directive {
    pub(super) fn keyword(&self) -> &str {
        &self.words[0]
    }

    pub(super) fn value(&self) -> Option<&str> {
        self.words.get(1).map(String::as_str)
    }
}

/// The blocks whose second word is a name, which the report may show.
const NAMED: [&str; 6] =
    ["vrrp_instance", "vrrp_sync_group", "vrrp_script", "vrrp_track_process", "vrrp_track_file", "track_file"];

/// Returns the top-level directives, and registers those of every level in `directives`.
pub(super) fn parse(lines: Vec<Line>, directives: &mut Directives) -> Result<Vec<Directive>, ImportError> {
    // The directives whose blocks are open, each with its earlier siblings.
    let mut open: Vec<(Directive, Vec<Directive>)> = Vec::new();
    let mut current: Vec<Directive> = Vec::new();

    for Line { text, position } in lines {
        for segment in segments(&text) {
            if segment == "{" {
                let owner = current.pop().filter(|owner| !owner.has_block);
                let owner = owner.ok_or_else(|| position.error("no keyword comes before this `{`", FIX_CORRECT))?;
                open.push((owner, std::mem::take(&mut current)));
                if open.len() > DEPTH_MAX {
                    return Err(position.error(format!("blocks are nested more than {DEPTH_MAX} deep"), FIX_CORRECT));
                }
            } else if segment == "}" {
                let (owner, siblings) =
                    open.pop().ok_or_else(|| position.error("this `}` closes no block", FIX_CORRECT))?;
                let children = std::mem::replace(&mut current, siblings);
                current.push(Directive { children, has_block: true, ..owner });
            } else if let words @ [keyword, ..] = &words(segment)[..] {
                // A brace in a password makes a directive of the password's end.
                let is_secret = has_password(text.split_at(offset(&text, segment)).0);
                let label_words = if NAMED.contains(&keyword.as_str()) { 2 } else { 1 };
                let label = match keyword.find("auth_pass") {
                    _ if is_secret => "the text after auth_pass".to_owned(),
                    Some(_) => "auth_pass".to_owned(),
                    None => words[..label_words.min(words.len())].join(" "),
                };
                let id = directives.add(&position, &label, open.last().map(|(owner, _)| owner.id));
                let (text, words) = (segment.to_owned(), words.to_vec());
                current.push(Directive { id, text, words, children: Vec::new(), has_block: false });
            }
        }
    }

    match open.pop() {
        Some((owner, _)) => {
            Err(directives.position(owner.id).error("the block that begins here has no `}`", FIX_CORRECT))
        }
        None => Ok(current),
    }
}

/// Returns where a slice of `text` begins.
fn offset(text: &str, slice: &str) -> usize {
    slice.as_ptr().addr() - text.as_ptr().addr()
}

/// Splits a line into its braces and the text between them.
fn segments(line: &str) -> Vec<&str> {
    let (mut segments, mut start, mut is_quoted) = (Vec::new(), 0, false);
    for (at, byte) in line.bytes().enumerate() {
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'{' | b'}' if !is_quoted => {
                segments.extend([line[start..at].trim(), &line[at..=at]]);
                start = at + 1;
            }
            _ => {}
        }
    }
    segments.push(line[start..].trim());
    segments
}

/// Splits text at white space. Text in double quotes is one word.
fn words(text: &str) -> Vec<String> {
    let parts = text.split('"').enumerate();
    let split = |(index, part): (usize, &str)| match index % 2 {
        0 => part.split_whitespace().map(str::to_owned).collect(),
        _ => vec![part.to_owned()],
    };
    parts.flat_map(split).collect()
}
