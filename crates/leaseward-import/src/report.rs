//! Records what became of each directive.
//!
//! An importer registers every directive when it parses the file, and classifies it later. A directive that is never
//! classified is reported as needing work, so a gap in an importer cannot drop it silently.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use leaseward_state::text::{counted, needs_escape};
use serde::Serialize;

use crate::limits::TODO_MAX;
use crate::spec::Server;

/// What became of a directive, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Leaseward needs no equivalent.
    NotNeeded,
    /// A spec has its equivalent.
    Translated,
    /// The specs behave differently, and the user must decide.
    NeedsWork,
    /// As `NeedsWork`, and the spec has a `todo` until then.
    Unsafe,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NotNeeded => "not needed",
            Self::Translated => "translated",
            Self::NeedsWork => "needs work",
            Self::Unsafe => "unsafe",
        })
    }
}

/// One item of the report.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// The file that has the directive.
    pub file: String,
    /// The directive's line, counted from 1.
    pub line: usize,
    /// Its keyword or element, with the name of the object but without values.
    pub directive: String,
    /// What became of it.
    pub outcome: Outcome,
    /// Its equivalent, or why it has none.
    pub detail: String,
    /// What the user should do, and the page of the manual that explains it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Finding {
    /// Returns whether something is left for the user.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.outcome >= Outcome::NeedsWork
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, directive, outcome, detail, advice } = self;
        write!(f, "{file}:{line}: {outcome}: {directive}: {detail}")?;
        advice.iter().try_for_each(|advice| write!(f, "\n    {advice}"))
    }
}

/// The result of an import.
#[derive(Debug, Clone)]
pub struct Import {
    /// The name and the TOML text of each server spec.
    pub servers: Vec<(String, String)>,
    /// What became of each directive, in the order of the input.
    pub findings: Vec<Finding>,
    /// Differences that concern the whole import, and that no edit of a spec removes.
    pub notes: Vec<String>,
}

impl Import {
    /// Returns the number of findings of each kind, in words.
    #[must_use]
    pub fn summary(&self) -> String {
        let count = |outcome| self.findings.iter().filter(|finding| finding.outcome == outcome).count();
        format!(
            "{} translated, {} not needed, {} needing work, {} unsafe",
            counted(count(Outcome::Translated), "directive"),
            count(Outcome::NotNeeded),
            count(Outcome::NeedsWork),
            count(Outcome::Unsafe),
        )
    }

    /// Returns the whole report as text: the summary, the notes, the open findings and then the others.
    #[must_use]
    pub fn report(&self) -> String {
        let findings = |is_open| {
            let chosen = self.findings.iter().filter(|finding| finding.is_open() == is_open);
            chosen.map(|finding| format!("{finding}\n")).collect::<String>()
        };
        let notes = self.notes.iter().map(|note| format!("note: {note}\n")).collect();
        let mut parts = vec![format!("{}\n", self.summary()), notes, findings(true), findings(false)];
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }
}

/// A reason why a directive needs work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) reason: &'static str,
    pub(crate) fix: &'static str,
    /// A page of the manual.
    pub(crate) page: &'static str,
}

/// Defines constants of type [`Gap`], each from its reason, fix and page.
macro_rules! gaps {
    ($($name:ident: $reason:literal, $fix:literal, $page:literal;)*) => {
        $(pub(super) const $name: $crate::report::Gap = $crate::report::Gap { reason: $reason, fix: $fix, page: $page };)*
    };
}
pub(crate) use gaps;

/// A registered directive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(usize);

/// A line of a file.
#[derive(Debug, Clone)]
pub(crate) struct Position {
    pub(crate) file: Rc<str>,
    pub(crate) line: usize,
}

struct Entry {
    position: Position,
    directive: String,
    parent: Option<Id>,
    /// The last classification that leaves nothing for the user.
    settled: Option<(Outcome, Cow<'static, str>)>,
    gaps: Vec<(Outcome, Gap)>,
    /// It only holds other directives, and has no meaning of its own.
    is_container: bool,
    /// Its classification applies to everything inside it.
    covers: bool,
}

/// The directives of an import, and their classifications.
#[derive(Default)]
pub(crate) struct Directives {
    entries: Vec<Entry>,
    notes: Vec<String>,
}

impl Directives {
    pub(crate) fn add(&mut self, position: &Position, directive: &str, parent: Option<Id>) -> Id {
        self.entries.push(Entry {
            position: position.clone(),
            directive: printable(directive, 120),
            parent,
            settled: None,
            gaps: Vec::new(),
            is_container: false,
            covers: false,
        });
        Id(self.entries.len() - 1)
    }

    pub(crate) fn position(&self, id: Id) -> &Position {
        &self.entries[id.0].position
    }

    pub(crate) fn translated(&mut self, id: Id, detail: impl Into<Cow<'static, str>>) {
        self.entries[id.0].settled = Some((Outcome::Translated, detail.into()));
    }

    /// Has no effect on a directive that another use has translated.
    pub(crate) fn not_needed(&mut self, id: Id, reason: &'static str) {
        if !self.is_translated(id) {
            self.entries[id.0].settled = Some((Outcome::NotNeeded, reason.into()));
        }
    }

    pub(crate) fn is_translated(&self, id: Id) -> bool {
        matches!(self.entries[id.0].settled, Some((Outcome::Translated, _)))
    }

    pub(crate) fn needs_work(&mut self, id: Id, gap: Gap) {
        self.add_gap(id, Outcome::NeedsWork, gap);
    }

    /// Records a gap that makes `server` unsafe, and gives the server a `todo` for it.
    pub(crate) fn mark_unsafe(&mut self, id: Id, gap: Gap, server: &mut Server) {
        self.add_gap(id, Outcome::Unsafe, gap);
        let Entry { position, directive, .. } = &self.entries[id.0];
        let todo = format!("{directive} (line {}): {}; {}", position.line, gap.reason, gap.fix);
        if server.todo.len() < TODO_MAX && !server.todo.contains(&todo) {
            server.todo.push(todo);
        }
    }

    fn add_gap(&mut self, id: Id, outcome: Outcome, gap: Gap) {
        let gaps = &mut self.entries[id.0].gaps;
        match gaps.iter_mut().find(|(_, known)| *known == gap) {
            Some((known, _)) => *known = outcome.max(*known),
            None => gaps.push((outcome, gap)),
        }
    }

    pub(crate) fn container(&mut self, id: Id) {
        self.entries[id.0].is_container = true;
    }

    /// Lets the classification of a block stand for its content, which is then not listed.
    pub(crate) fn cover(&mut self, id: Id) {
        self.entries[id.0].covers = true;
    }

    pub(crate) fn note(&mut self, note: impl Into<String>) {
        let note = printable(&note.into(), usize::MAX);
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Returns the import. A directive without a classification gets the gap `unknown`.
    pub(crate) fn finish(self, servers: &[Server], unknown: Gap) -> Import {
        let mut findings = Vec::new();
        // For each entry, whether its content is covered. A parent comes before its children.
        let mut hides = Vec::with_capacity(self.entries.len());
        for mut entry in self.entries {
            let is_covered = entry.parent.is_some_and(|parent| hides[parent.0]);
            let is_unknown = entry.settled.is_none() && entry.gaps.is_empty() && !entry.is_container;
            hides.push(is_covered || entry.covers || is_unknown);
            if is_covered {
                // The reason for a `todo` is always listed.
                entry.gaps.retain(|(outcome, _)| *outcome == Outcome::Unsafe);
            } else if is_unknown {
                entry.gaps.push((Outcome::NeedsWork, unknown));
            }

            let finding = |outcome, detail: &str, advice| Finding {
                file: printable(&entry.position.file, usize::MAX),
                line: entry.position.line,
                directive: entry.directive.clone(),
                outcome,
                detail: printable(detail, usize::MAX),
                advice,
            };
            for (outcome, Gap { reason, fix, page }) in &entry.gaps {
                findings.push(finding(*outcome, reason, Some(format!("{fix} (see {page} in the manual)"))));
            }
            if let Some((outcome, detail)) = entry.settled.as_ref().filter(|_| entry.gaps.is_empty() && !is_covered) {
                findings.push(finding(*outcome, detail, None));
            }
        }

        // Loops, and files that several machines share, repeat a line.
        let mut seen = BTreeSet::new();
        findings.retain(|finding| seen.insert(finding.clone()));
        let servers = servers.iter().map(|server| (server.name.clone(), server.to_toml())).collect();
        Import { servers, findings, notes: self.notes }
    }
}

/// Returns the first characters of a text, with escapes for those that a terminal would obey.
fn printable(text: &str, max: usize) -> String {
    let escape = |c: char| if needs_escape(c) { c.escape_default().to_string() } else { c.to_string() };
    text.chars().take(max).map(escape).collect()
}
