//! The stored form of a set's `ignore` and `links`: one list, in which a pattern that matches no path stands for
//! `links = "any"`.

use serde::{Deserialize, Serialize};

use super::spelling::Spelling;
use crate::config::links::Links;

const ANY_LINKS: &str = "links//any";

/// A set's `ignore` patterns and its rule for links, as reports and queries carry them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoredIgnore(pub(super) Vec<String>);

impl StoredIgnore {
    /// Combines patterns with a rule for links.
    #[must_use]
    pub fn new(patterns: &[String], links: Links) -> Self {
        let marker = (links == Links::Any).then(|| ANY_LINKS.to_owned());
        Self(patterns.iter().cloned().chain(marker).collect())
    }

    /// Returns the patterns and the rule for links.
    #[must_use]
    pub fn read(&self) -> (Vec<String>, Links) {
        read(&self.0)
    }

    /// Returns the stored entries, which count against the limits of a policy.
    pub(crate) fn entries(&self) -> &[String] {
        &self.0
    }

    pub(super) fn lift(self) -> (Vec<String>, Links, Spelling) {
        let (patterns, links) = self.read();
        let spelling = Spelling::of(self.0, &Self::new(&patterns, links).0);
        (patterns, links, spelling)
    }

    pub(super) fn lower(patterns: &[String], links: Links, spelling: &Spelling) -> Self {
        let words = spelling.words(|words| read(words) == (patterns.to_vec(), links));
        words.map_or_else(|| Self::new(patterns, links), Self)
    }
}

fn read(words: &[String]) -> (Vec<String>, Links) {
    let patterns: Vec<_> = words.iter().filter(|word| *word != ANY_LINKS).cloned().collect();
    let links = if patterns.len() < words.len() { Links::Any } else { Links::Inside };
    (patterns, links)
}

/// Refuses a pattern that would be read back as the rule for links.
pub(super) fn check(patterns: &[String]) -> Result<(), String> {
    match read(patterns).1 {
        Links::Inside => Ok(()),
        Links::Any => Err(format!("`ignore`: `{ANY_LINKS}` matches no path; to allow any link, set `links = \"any\"`")),
    }
}
