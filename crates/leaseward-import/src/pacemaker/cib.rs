//! Parses a CIB, registers its elements as directives, and follows its references.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use roxmltree::{Document, Error, Node, NodeId, ParsingOptions};

use super::{gaps, values};
use crate::input::{FIX_CORRECT, FIX_RENDER, FIX_SPLIT, ImportError, has_template_markup};
use crate::limits::{DEPTH_MAX, STEPS_MAX, XML_NODES_MAX};
use crate::report::{Directives, Gap, Id, Import, Position};
use crate::spec::Server;

pub(super) type Element<'a> = Node<'a, 'a>;

const FIX_EXPORT: &str = "pass the output of `cibadmin -Q` or `pcs cluster cib`";

/// Elements that only hold others.
const CONTAINERS: &str = "cib configuration crm_config cluster_property_set nodes resources constraints rsc_defaults \
                          op_defaults operations meta_attributes instance_attributes attributes utilization tags alerts \
                          acls fencing-topology";

/// Parses XML. A DTD is refused, so there are no entities, whether internal or external.
pub(super) fn parse<'a>(path: &str, text: &'a str) -> Result<Document<'a>, ImportError> {
    let error = |at: usize, cause: &str, fix| {
        ImportError::new(path, Some(text[..at].bytes().filter(|byte| *byte == b'\n').count() + 1), cause, fix)
    };
    if !text.trim_start().starts_with('<') {
        return Err(error(0, "this is not XML", FIX_EXPORT));
    }

    let options = ParsingOptions { allow_dtd: false, nodes_limit: XML_NODES_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(text, options).map_err(|xml_error| {
        let line = xml_error.pos().row as usize;
        let at_line = |cause: &str, fix| ImportError::new(path, Some(line), cause, fix);
        // The library's own messages quote the input, which may be a password.
        match xml_error {
            Error::DtdDetected => {
                error(text.find("<!DOCTYPE").unwrap_or(0), "a CIB has no DTD or entities", FIX_EXPORT)
            }
            // The library gives no position for its limits, and has one error for the number and the depth of nodes.
            Error::NodesLimitReached => {
                let cause = format!("there are more than {XML_NODES_MAX} XML nodes, or they are nested too deeply");
                ImportError::new(path, None, cause, FIX_SPLIT)
            }
            Error::AttributesLimitReached => {
                ImportError::new(path, None, "an element has too many attributes", FIX_EXPORT)
            }
            Error::UnclosedRootNode | Error::UnexpectedEndOfStream | Error::NoRootNode => {
                error(text.trim_end().len(), "the XML ends before its last element is closed", FIX_EXPORT)
            }
            _ if text.lines().nth(line.saturating_sub(1)).is_some_and(has_template_markup) => {
                at_line("this is a template that was not rendered", FIX_RENDER)
            }
            Error::UnexpectedCloseTag(..) => at_line("this tag closes another element than the open one", FIX_CORRECT),
            Error::DuplicatedAttribute(..) => at_line("the element repeats an attribute", FIX_CORRECT),
            Error::UnknownEntityReference(..) | Error::MalformedEntityReference(_) => {
                at_line("a `&` must be written as `&amp;`", FIX_CORRECT)
            }
            _ => at_line(&format!("the XML is malformed at column {}", xml_error.pos().col), FIX_CORRECT),
        }
    })
}

/// A name and value from an `nvpair`.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub(super) id: Id,
    pub(super) value: &'a str,
}

/// The values of an object by name.
#[derive(Clone, Default)]
pub(super) struct Pairs<'a> {
    pub(super) by_name: BTreeMap<String, Pair<'a>>,
    /// The sets that were left out, because they depend on a rule.
    pub(super) conditional: Vec<Id>,
}

impl<'a> Pairs<'a> {
    pub(super) fn value(&self, name: &str) -> Option<&'a str> {
        self.by_name.get(name).map(|pair| pair.value)
    }

    pub(super) fn flag(&self, name: &str) -> Option<bool> {
        self.value(name).and_then(values::boolean)
    }

    /// Adds the values of a template, a parent or the defaults, where this object has none.
    pub(super) fn inherit(mut self, other: &Self) -> Self {
        for (name, pair) in &other.by_name {
            self.by_name.entry(name.clone()).or_insert(*pair);
        }
        self.conditional.extend(&other.conditional);
        self
    }
}

/// A CIB that is being translated.
pub(super) struct Cib<'a> {
    path: &'a str,
    configuration: Element<'a>,
    by_id: HashMap<&'a str, Element<'a>>,
    entries: HashMap<NodeId, Id>,
    steps: Cell<usize>,
    pub(super) directives: Directives,
}

impl<'a> Cib<'a> {
    pub(super) fn new(path: &'a str, document: &'a Document<'a>) -> Result<Self, ImportError> {
        let root = document.root_element();
        let configuration =
            std::iter::once(root).chain(root.children()).find(|element| element.has_tag_name("configuration"));
        let configuration = configuration
            .ok_or_else(|| ImportError::new(path, None, "the XML has no `configuration` element", FIX_EXPORT))?;
        let (by_id, entries) = (HashMap::new(), HashMap::new());
        let mut cib =
            Self { path, configuration, by_id, entries, steps: Cell::new(0), directives: Directives::default() };

        let newlines: Vec<_> = document.input_text().match_indices('\n').map(|(at, _)| at).collect();
        cib.register(root, None, &Position { file: path.into(), line: 0 }, &newlines, 0)?;

        let elements = configuration.descendants().filter_map(|element| Some((element, element.attribute("id-ref")?)));
        for (element, target) in elements {
            if !cib.by_id.get(target).is_some_and(|referenced| referenced.tag_name() == element.tag_name()) {
                return Err(cib.error(element, "`id-ref` names no element of this kind", FIX_CORRECT));
            }
            cib.directives.container(cib.id(element));
        }
        Ok(cib)
    }

    fn register(
        &mut self,
        element: Element<'a>,
        parent: Option<Id>,
        file: &Position,
        newlines: &[usize],
        depth: usize,
    ) -> Result<(), ImportError> {
        let tag = element.tag_name().name();
        let position =
            Position { line: newlines.partition_point(|at| *at < element.range().start) + 1, ..file.clone() };
        let names = if ["nvpair", "op"].contains(&tag) { ["name", "name"] } else { ["uname", "id"] };
        let label = names
            .iter()
            .find_map(|name| element.attribute(*name))
            .map_or(tag.to_owned(), |name| format!("{tag} {name}"));
        let id = self.directives.add(&position, &label, parent);
        self.entries.insert(element.id(), id);

        if depth > DEPTH_MAX {
            return Err(self.error(element, format!("elements are nested more than {DEPTH_MAX} deep"), FIX_EXPORT));
        }
        // A value may be a template for the agent, but no name is.
        let is_template = |attribute: roxmltree::Attribute<'_, '_>| {
            !["value", "description"].contains(&attribute.name()) && has_template_markup(attribute.value())
        };
        let has_markup =
            element.children().filter(Node::is_text).filter_map(|node| node.text()).any(has_template_markup);
        if has_markup || element.attributes().any(is_template) {
            return Err(self.error(element, "this element is part of a template that was not rendered", FIX_RENDER));
        }
        if tag == "status" && depth == 1 {
            self.directives.not_needed(id, "it records what runs now, and the cluster finds that out itself");
            return Ok(());
        }

        if CONTAINERS.split(' ').any(|container| container == tag) {
            self.directives.container(id);
        }
        // In these, `id` is a reference.
        if let Some(name) = element.attribute("id").filter(|_| !["resource_ref", "obj_ref", "node"].contains(&tag)) {
            self.by_id.entry(name).or_insert(element);
        }
        let mut children = element.children().filter(Node::is_element);
        children.try_for_each(|child| self.register(child, Some(id), file, newlines, depth + 1))
    }

    pub(super) fn id(&self, element: Element<'a>) -> Id {
        self.entries[&element.id()]
    }

    pub(super) fn find(&self, id: &str) -> Option<Element<'a>> {
        self.by_id.get(id).copied()
    }

    pub(super) fn error(&self, element: Element<'a>, cause: impl Into<String>, fix: &'static str) -> ImportError {
        ImportError::new(self.path, Some(self.directives.position(self.id(element)).line), cause, fix)
    }

    /// Counts work against the limit, and returns whether to go on. [`Self::finish`] reports the excess.
    pub(super) fn charge(&self, steps: usize) -> bool {
        self.steps.set(self.steps.get().saturating_add(steps));
        self.steps.get() <= STEPS_MAX
    }

    /// Returns the child elements, with each `id-ref` replaced by its target.
    pub(super) fn children(&self, parent: Element<'a>) -> Vec<Element<'a>> {
        let resolve = |child: Element<'a>| child.attribute("id-ref").and_then(|id| self.find(id)).unwrap_or(child);
        parent.children().take_while(|_| self.charge(1)).filter(Node::is_element).map(resolve).collect()
    }

    pub(super) fn named(&self, parent: Element<'a>, tag: &str) -> Vec<Element<'a>> {
        self.children(parent).into_iter().filter(|child| child.has_tag_name(tag)).collect()
    }

    /// Returns the sections of the configuration that have this name. A valid CIB has at most one.
    pub(super) fn sections(&self, tag: &str) -> Vec<Element<'a>> {
        self.named(self.configuration, tag)
    }

    /// Returns the elements in a section.
    pub(super) fn section(&self, tag: &str) -> Vec<Element<'a>> {
        self.sections(tag).into_iter().flat_map(|section| self.children(section)).collect()
    }

    /// Reads the sets of values that have this tag. The set with the highest score wins, and then the first.
    pub(super) fn pairs(&mut self, owners: &[Element<'a>], tag: &str) -> Pairs<'a> {
        let mut pairs = Pairs::default();
        for owner in owners {
            let mut sets = self.named(*owner, tag);
            sets.sort_by_key(|set| Reverse(set.attribute("score").and_then(values::score).unwrap_or(0)));
            for set in sets {
                if !self.named(set, "rule").is_empty() {
                    self.skip(set, gaps::CONDITIONAL);
                    pairs.conditional.push(self.id(set));
                    continue;
                }
                // Schemas before 1.0 wrap the pairs.
                let parents = self.named(set, "attributes").into_iter().chain([set]);
                for element in parents.flat_map(|parent| self.named(parent, "nvpair")).collect::<Vec<_>>() {
                    let (id, name) = (self.id(element), element.attribute("name").unwrap_or_default());
                    self.directives
                        .not_needed(id, "it is empty, another value takes precedence, or no resource uses it");
                    // Old releases spell their own options with underscores.
                    let name = if tag == "instance_attributes" { name.to_owned() } else { name.replace('_', "-") };
                    if let Some(value) = element.attribute("value").filter(|value| *value != "#default") {
                        pairs.by_name.entry(name).or_insert(Pair { id, value });
                    }
                }
            }
        }
        pairs
    }

    /// Reports an element, with all that it contains, as needing work.
    pub(super) fn skip(&mut self, element: Element<'a>, gap: Gap) {
        self.directives.needs_work(self.id(element), gap);
        self.directives.cover(self.id(element));
    }

    /// Reports an element, with all that it contains, as not needed.
    pub(super) fn ignore(&mut self, element: Element<'a>, reason: &'static str) {
        self.directives.not_needed(self.id(element), reason);
        self.directives.cover(self.id(element));
    }

    /// Returns whether an element has only these attributes, besides `id` and `description`.
    pub(super) fn has_only(element: Element<'a>, supported: &str) -> bool {
        element
            .attributes()
            .all(|attribute| supported.split(' ').chain(["id", "description"]).any(|name| name == attribute.name()))
    }

    pub(super) fn refusal(&self, cause: impl Into<String>, fix: &'static str) -> ImportError {
        match self.charge(0) {
            true => ImportError::new(self.path, None, cause, fix),
            false => ImportError::new(self.path, None, "the references and resource sets expand too far", FIX_SPLIT),
        }
    }

    pub(super) fn finish(self, servers: &[Server]) -> Result<Import, ImportError> {
        if servers.is_empty() || !self.charge(0) {
            let cause = "there is no resource, apart from fence devices and Pacemaker's own agents";
            return Err(self.refusal(cause, "check that this is the CIB of the right cluster"));
        }
        Ok(self.directives.finish(servers, gaps::UNKNOWN))
    }
}
