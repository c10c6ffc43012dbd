//! Walks the resources, and arranges their servers as groups and clones do.
//!
//! In a group, addresses and file systems join the server of the next member, because a server adds both before it
//! starts its program. One that a constraint names keeps its own server, so that the constraint keeps its meaning.

use std::collections::BTreeSet;

use super::agents::ClaimedResources;
use super::cib::{Cib, Element, Pair};
use super::cluster::Cluster;
use super::plan::{Draft, Plan, Target};
use super::primitive::{self, Inherited, Primitive};
use super::{gaps, values};
use crate::input::{FIX_CORRECT, FIX_SPLIT, ImportError};
use crate::limits::{OBJECTS_MAX, TEXT_BYTES_MAX};
use crate::report::Id;
use crate::spec::{Millis, Names, Server};

pub(super) fn read<'a>(cib: &mut Cib<'a>, cluster: &Cluster<'a>) -> Result<Plan<'a>, ImportError> {
    let constraints = [cib.sections("constraints"), cib.sections("tags")].concat();
    let attributes = constraints.iter().flat_map(Element::descendants).flat_map(|element| element.attributes());
    let referenced = attributes.map(|attribute| attribute.value()).collect();
    let (plan, names, claimed) = Default::default();
    let mut walker = Walker { cib, cluster, referenced, plan, names, claimed };

    let defaults = Inherited { meta: cluster.resource_defaults.clone(), ..Inherited::default() };
    for element in walker.cib.section("resources") {
        if element.has_tag_name("template") {
            walker.cib.directives.not_needed(walker.cib.id(element), "no server uses it");
            walker.plan.lists.entry(element.attribute("id").unwrap_or_default()).or_default();
        } else {
            walker.resource(element, &defaults)?;
            walker.plan.top_level.extend(element.attribute("id"));
        }
    }

    let Walker { cib, mut plan, .. } = walker;
    for template in cib.section("resources").into_iter().filter(|element| element.has_tag_name("template")) {
        let users = plan.lists.get(template.attribute("id").unwrap_or_default());
        if users.is_none_or(|users| users.iter().all(|id| plan.targets[id].servers.is_empty())) {
            cib.directives.cover(cib.id(template));
        }
    }
    for tag in cib.section("tags") {
        let members = cib.children(tag).iter().filter_map(|member| member.attribute("id")).collect();
        plan.lists.insert(tag.attribute("id").unwrap_or_default(), members);
        cib.ignore(tag, "constraints on it apply to its resources");
    }
    Ok(plan)
}

struct Walker<'a, 'b> {
    cib: &'b mut Cib<'a>,
    cluster: &'b Cluster<'a>,
    /// Every word that a constraint or a tag has as a value, and so every resource that one names.
    referenced: BTreeSet<&'a str>,
    plan: Plan<'a>,
    names: Names,
    claimed: ClaimedResources,
}

/// A member of a group, with the earlier members that have joined it.
struct Member<'a> {
    elements: Vec<Element<'a>>,
    primitive: Primitive,
}

impl<'a> Walker<'a, '_> {
    fn resource(&mut self, element: Element<'a>, inherited: &Inherited<'a>) -> Result<Target, ImportError> {
        let target = match element.tag_name().name() {
            "primitive" => {
                let member = self.member(element, inherited)?;
                return self.add(member, None);
            }
            "group" => self.group(element, inherited)?,
            "clone" | "master" | "master_slave" if !inherited.is_cloned => self.cloned(element, inherited)?,
            "bundle" => self.bundle(element)?,
            // The report lists it as unknown.
            _ => return Ok(Target::default()),
        };
        self.register(element, &target)?;
        Ok(target)
    }

    fn name(&self, element: Element<'a>) -> Result<&'a str, ImportError> {
        element.attribute("id").ok_or_else(|| self.cib.error(element, "the resource has no `id`", FIX_CORRECT))
    }

    /// Lets constraints refer to a resource, and reports what it became.
    fn register(&mut self, element: Element<'a>, target: &Target) -> Result<(), ImportError> {
        let id = self.cib.id(element);
        let name = self.name(element)?;
        if self.plan.targets.insert(name, target.clone()).is_some() {
            return Err(self.cib.error(element, "an earlier resource has the same `id`", FIX_CORRECT));
        }
        if self.plan.targets.len() > OBJECTS_MAX {
            return Err(self.cib.error(element, format!("there are more than {OBJECTS_MAX} resources"), FIX_SPLIT));
        }
        if let Some(template) = element.attribute("template") {
            self.plan.lists.entry(template).or_default().push(name);
        }

        let files: Vec<_> =
            target.servers.iter().map(|at| format!("servers/{}.toml", self.plan.drafts[*at].server.name)).collect();
        if files.is_empty() {
            self.cib.directives.not_needed(id, "it has no member that becomes a server");
        } else {
            self.cib.directives.translated(id, files.join(", "));
        }
        Ok(())
    }

    fn member(&mut self, element: Element<'a>, inherited: &Inherited<'a>) -> Result<Member<'a>, ImportError> {
        let primitive = primitive::read(self.cib, self.cluster, element, inherited, &mut self.claimed)?;
        Ok(Member { elements: vec![element], primitive })
    }

    /// Adds a member's server to the plan. It has this name, or else that of its last primitive.
    fn add(&mut self, Member { elements, primitive }: Member<'a>, name: Option<&str>) -> Result<Target, ImportError> {
        let mut target = Target { is_fence_device: matches!(primitive, Primitive::FenceDevice), ..Target::default() };
        if let Primitive::Server(mut draft) = primitive {
            let primitive_name = self.name(elements[elements.len() - 1])?;
            draft.server.name = self.names.claim(name.unwrap_or(primitive_name));
            target.servers.push(self.plan.drafts.len());
            self.plan.drafts.push(*draft);
        }
        elements.into_iter().try_for_each(|element| self.register(element, &target))?;
        Ok(target)
    }

    fn group(&mut self, element: Element<'a>, inherited: &Inherited<'a>) -> Result<Target, ImportError> {
        // A clone's `ordered` concerns its instances, so the group does not inherit it.
        let meta = self.cib.pairs(&[element], "meta_attributes");
        let mut option = |name| {
            meta.by_name
                .get(name)
                .inspect(|pair| self.cib.directives.translated(pair.id, "`after` and `with` of the members"));
            meta.flag(name).or(element.attribute(name).and_then(values::boolean)).unwrap_or(true)
        };
        let (is_ordered, is_colocated) = (option("ordered"), option("collocated"));
        let inherited = inherited.overridden_by(self.cib, &[element]);

        let mut members: Vec<Member<'a>> = Vec::new();
        for child in self.cib.named(element, "primitive") {
            let mut member = self.member(child, &inherited)?;
            let can_join = |earlier: &mut Member<'a>| is_ordered && is_colocated && self.can_join(earlier, &member);
            if let Some(earlier) = members.pop_if(can_join) {
                member.absorb(earlier);
            }
            members.push(member);
        }

        let name = if members.len() == 1 { Some(self.name(element)?) } else { None };
        let mut group = Target { is_ordered, is_fence_device: !members.is_empty(), servers: Vec::new() };
        // The last member without a spec, for which the later ones can no longer wait.
        let mut lost: Option<Id> = None;
        for member in members {
            let id = self.cib.id(member.elements[0]);
            let target = self.add(member, name)?;
            group.is_fence_device &= target.is_fence_device;
            let Some(&at) = target.servers.first() else {
                lost = if target.is_fence_device || !is_ordered { lost } else { Some(id) };
                continue;
            };

            if let Some(id) = lost.take() {
                self.plan.mark_unsafe(self.cib, id, gaps::LOST_ORDER, &[at]);
            }
            if let Some(&before) = group.servers.last() {
                if is_ordered {
                    self.plan.order(self.cib, at, before);
                }
                if is_colocated && !self.plan.colocate(self.cib, at, before) {
                    self.plan.mark_unsafe(self.cib, self.cib.id(element), gaps::LOST_COLOCATION, &[at]);
                }
            }
            group.servers.push(at);
        }
        Ok(group)
    }

    /// Returns whether a member has only addresses and mounts, which can become part of the next one.
    fn can_join(&self, earlier: &Member<'a>, next: &Member<'a>) -> bool {
        let (Primitive::Server(first), Primitive::Server(second)) = (&earlier.primitive, &next.primitive) else {
            return false;
        };
        let (is_passive, first, second) = (first.is_passive(), &first.server, &second.server);
        let is_named = |element: &Element<'a>| {
            ["id", "template"]
                .iter()
                .filter_map(|name| element.attribute(*name))
                .any(|name| self.referenced.contains(name))
        };
        // A server mounts before it adds addresses, but a remote mount may need the address.
        let needs_address = !first.vips.is_empty() && second.grace.is_some();
        let bytes = first.mounts.iter().flat_map(|mount| &mount.options).map(String::len).sum::<usize>();
        is_passive && !earlier.elements.iter().any(is_named) && !needs_address && bytes < TEXT_BYTES_MAX / 4
    }

    fn cloned(&mut self, element: Element<'a>, inherited: &Inherited<'a>) -> Result<Target, ImportError> {
        let inherited = Inherited { is_cloned: true, ..inherited.overridden_by(self.cib, &[element]) };
        let is_resource = |child: &Element<'a>| child.has_tag_name("primitive") || child.has_tag_name("group");
        let Some(child) = self.cib.children(element).into_iter().find(is_resource) else {
            return Ok(Target::default());
        };
        let target = self.resource(child, &inherited)?;
        if target.servers.is_empty() {
            return Ok(target);
        }

        let is_promotable = !element.has_tag_name("clone") || inherited.meta.flag("promotable") == Some(true);
        if is_promotable {
            self.plan.mark_unsafe(self.cib, self.cib.id(element), gaps::PROMOTABLE, &target.servers);
        }
        for (name, &Pair { id, value }) in &inherited.meta.by_name {
            let (is_on, count) = (values::boolean(value) == Some(true), value.trim().parse::<usize>().ok());
            match (name.as_str(), count) {
                ("clone-max", Some(count)) => {
                    target.servers.iter().for_each(|at| self.plan.drafts[*at].instances_max = Some((id, count)));
                    self.cib.directives.not_needed(id, "it allows an instance on every candidate");
                }
                ("clone-node-max" | "clone-min", Some(0 | 1)) => {
                    self.cib.directives.not_needed(id, "it is the default");
                }
                ("clone-max" | "clone-node-max" | "clone-min", _) => {
                    self.plan.mark_unsafe(self.cib, id, gaps::CLONE_COUNT, &target.servers);
                }
                ("globally-unique" | "ordered", _) if is_on => {
                    self.plan.mark_unsafe(self.cib, id, gaps::CLONE_COUNT, &target.servers);
                }
                ("notify", _) if is_on && !is_promotable => self.cib.directives.needs_work(id, gaps::CLONE_NOTIFY),
                ("interleave", _) => {
                    target.servers.iter().for_each(|at| self.plan.drafts[*at].is_interleaved = is_on);
                    self.cib.directives.not_needed(id, "an instance always waits for the one on its own machine");
                }
                (
                    "globally-unique" | "ordered" | "notify" | "promotable" | "promoted-max" | "promoted-node-max"
                    | "master-max" | "master-node-max",
                    _,
                ) => {
                    self.cib.directives.not_needed(id, "it is off, or concerns promotion");
                }
                _ => {}
            }
        }
        Ok(target)
    }

    fn bundle(&mut self, element: Element<'a>) -> Result<Target, ImportError> {
        let name = self.names.claim(self.name(element)?);
        let mut draft = Draft::new(self.cib.id(element), Server { name, per_machine: true, ..Server::default() });
        draft.placeholder(self.cib, gaps::BUNDLE);
        self.cib.directives.cover(draft.id);

        let target = Target { servers: vec![self.plan.drafts.len()], ..Target::default() };
        self.plan.drafts.push(draft);
        self.cib.named(element, "primitive").into_iter().try_for_each(|inner| self.register(inner, &target))?;
        Ok(target)
    }
}

impl Member<'_> {
    /// Takes over the addresses and mounts of the member before it.
    fn absorb(&mut self, earlier: Self) {
        let (Primitive::Server(draft), Primitive::Server(first)) = (&mut self.primitive, earlier.primitive) else {
            return;
        };
        self.elements.splice(..0, earlier.elements);
        draft.primitives += first.primitives;
        draft.stickiness = values::add(draft.stickiness, first.stickiness);

        let (is_passive, server, first) = (draft.is_passive(), &mut draft.server, first.server);
        server.vips.splice(..0, first.vips);
        server.mounts.splice(..0, first.mounts);
        server.todo.retain(|todo| !first.todo.contains(todo));
        server.todo.splice(..0, first.todo);
        // A short timeout of a mount must not cut the time of a program that sets none.
        let longer =
            |current: Option<Millis>, other: Option<Millis>| current.or(other.and(Some(values::TIMEOUT))).max(other);
        server.start_timeout = longer(server.start_timeout, first.start_timeout);
        server.stop_grace = longer(server.stop_grace, first.stop_grace);
        server.priority = server.priority.max(first.priority);
        // The failures of a program do not count against the threshold of its address.
        server.restart = server.restart.take().or(first.restart.filter(|_| is_passive));

        // With a disk, the server moves only on proof, and a grace period means nothing.
        server.requires_fence = server.requires_fence.or(first.requires_fence);
        server.grace = server.grace.max(first.grace).filter(|_| server.requires_fence.is_none());
    }
}
