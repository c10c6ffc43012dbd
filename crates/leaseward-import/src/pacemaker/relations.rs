//! Turns order, colocation and ticket constraints into `after`, `with` and `anti_affinity`.
//!
//! Invariant: a server that loses an order or a mandatory colocation gets a `todo`.

use super::cib::{Cib, Element};
use super::plan::{Link, Plan, Target};
use super::{gaps, values};
use crate::report::Id;

pub(super) fn read<'a>(cib: &mut Cib<'a>, plan: &mut Plan<'a>) {
    // Orders come first: a colocation with a clone also becomes `after`, and must yield if the two form a cycle.
    for tag in ["rsc_order", "rsc_colocation", "rsc_ticket"] {
        for element in cib.section("constraints").into_iter().filter(|element| element.has_tag_name(tag)) {
            let id = cib.id(element);
            cib.directives.cover(id);
            cib.directives.not_needed(id, "it concerns no server");

            if !cib.named(element, "lifetime").is_empty() {
                cib.directives.needs_work(id, gaps::LIFETIME);
            }

            let sets = sets(cib, plan, element);
            match tag {
                "rsc_order" => order(cib, plan, element, &sets),
                "rsc_colocation" => colocation(cib, plan, element, &sets),
                _ => plan.mark_unsafe(cib, id, gaps::TICKET, &servers(&sets)),
            }
        }
    }
}

/// A `resource_set`, or one side of a plain constraint.
struct Set<'a> {
    resources: Vec<Target>,
    is_sequential: bool,
    action: &'a str,
    /// Whether it means whole resources in the Started role, and all of them.
    is_plain: bool,
}

fn servers(sets: &[Set<'_>]) -> Vec<usize> {
    sets.iter().flat_map(|set| &set.resources).flat_map(|target| target.servers.clone()).collect()
}

/// Returns the sets of a constraint, without fence devices. A plain constraint has two: `first` and `then`, or `rsc`
/// and `with-rsc`.
fn sets<'a>(cib: &mut Cib<'a>, plan: &Plan<'a>, constraint: Element<'a>) -> Vec<Set<'a>> {
    let is_started = |role: Option<&str>| role.is_none_or(|role| role.eq_ignore_ascii_case("started"));
    let resolve = |cib: &mut Cib<'a>, names: &[&str]| {
        let mut resources = Vec::new();
        for name in names.iter().take_while(|_| cib.charge(1)).collect::<Vec<_>>() {
            let targets = plan.resolve(name).unwrap_or_else(|| {
                cib.directives.needs_work(cib.id(constraint), gaps::UNDEFINED);
                Vec::new()
            });
            if cib.charge(targets.iter().map(|target| 1 + target.servers.len()).sum()) {
                resources.extend(targets.into_iter().filter(|target| !target.is_fence_device));
            }
        }
        resources
    };

    let mut sets = Vec::new();
    for set in cib.named(constraint, "resource_set") {
        let flag = |name| set.attribute(name).and_then(values::boolean).unwrap_or(true);
        let names: Vec<_> =
            cib.named(set, "resource_ref").iter().filter_map(|reference| reference.attribute("id")).collect();
        let is_known = Cib::has_only(set, "sequential require-all action role ordering")
            && set.attribute("ordering").is_none_or(|ordering| ordering == "group");
        sets.push(Set {
            resources: resolve(cib, &names),
            is_sequential: flag("sequential"),
            action: set.attribute("action").unwrap_or("start"),
            is_plain: is_known && flag("require-all") && is_started(set.attribute("role")),
        });
    }

    // Schemas before 1.0 say that `from` starts after `to`, or runs with it.
    let is_old_after = constraint.has_tag_name("rsc_order") && constraint.attribute("type") != Some("before");
    let mut old = [("from", "action", "from_role"), ("to", "to_action", "to_role")];
    old.rotate_left(usize::from(is_old_after));
    let sides = [
        ("first", "first-action", ""),
        ("then", "then-action", ""),
        ("rsc", "", "rsc-role"),
        ("with-rsc", "", "with-rsc-role"),
    ];
    for (side, action, role) in sides.into_iter().chain(old) {
        let Some(name) = constraint.attribute(side) else { continue };
        let action = constraint.attribute(action).or(constraint.attribute("first-action")).unwrap_or("start");
        let is_plain = is_started(constraint.attribute(role));
        sets.push(Set { resources: resolve(cib, &[name]), is_sequential: false, action, is_plain });
    }
    sets
}

/// Returns each resource of a set with each resource of the next one.
fn between<'s>(sets: &'s [Set<'_>]) -> impl Iterator<Item = (&'s Target, &'s Target)> {
    let pairs = |[previous, next]: &'s [Set<'_>; 2]| {
        previous.resources.iter().flat_map(|a| next.resources.iter().map(move |b| (a, b)))
    };
    sets.array_windows().flat_map(pairs)
}

/// Returns each resource of a sequential set with the one after it.
fn within<'s>(sets: &'s [Set<'_>]) -> impl Iterator<Item = (&'s Target, &'s Target)> {
    sets.iter().filter(|set| set.is_sequential).flat_map(|set| set.resources.array_windows()).map(|[a, b]| (a, b))
}

fn order<'a>(cib: &mut Cib<'a>, plan: &mut Plan<'a>, element: Element<'a>, sets: &[Set<'a>]) {
    let id = cib.id(element);
    let attribute = |name| element.attribute(name);
    let is_optional =
        attribute("kind").map_or(attribute("score").and_then(values::score) == Some(0), |kind| kind == "Optional");
    let is_symmetrical = attribute("symmetrical").and_then(values::boolean).unwrap_or(true);
    let all_are = |action| sets.iter().all(|set| set.action == action);

    let supported =
        "first then first-action then-action kind score symmetrical require-all from to type action to_action";
    let is_expressible = Cib::has_only(element, supported)
        && attribute("kind") != Some("Serialize")
        && attribute("require-all").and_then(values::boolean) != Some(false)
        && sets.iter().all(|set| set.is_plain)
        && (all_are("start") || all_are("stop"));
    if !is_expressible {
        // What must wait is the second side of a plain start order. In other cases it may be any resource.
        let is_directed = attribute("then").is_some() && attribute("kind") != Some("Serialize");
        let waits = is_directed && matches!(sets, [_, then] if then.action != "stop");
        return plan.mark_unsafe(cib, id, gaps::LOST_ORDER, &servers(&sets[usize::from(waits)..]));
    }

    for (previous, next) in within(sets).chain(between(sets)) {
        if !cib.charge(1) {
            return;
        }
        // What stops first is what starts last.
        let (first, then) = if all_are("stop") { (next, previous) } else { (previous, next) };
        link_order(cib, plan, id, first, then);
        if (is_optional || !is_symmetrical) && !then.servers.is_empty() {
            cib.directives.needs_work(id, gaps::STRICTER_ORDER);
        }
    }
}

fn link_order(cib: &mut Cib<'_>, plan: &mut Plan<'_>, id: Id, first: &Target, then: &Target) {
    if first.servers.is_empty() {
        return plan.mark_unsafe(cib, id, gaps::LOST_ORDER, then.heads());
    }
    for &dependent in then.heads() {
        for &prerequisite in first.tails() {
            if !plan.order(cib, dependent, prerequisite) {
                plan.mark_unsafe(cib, id, gaps::LOST_ORDER, &[dependent]);
            } else if plan.is_clone(prerequisite) {
                plan.clone_orders.push(Link { id, dependent, primary: prerequisite });
            }
        }
        cib.directives.translated(id, "`after`");
    }
}

fn colocation<'a>(cib: &mut Cib<'a>, plan: &mut Plan<'a>, element: Element<'a>, sets: &[Set<'a>]) {
    let (id, score) = (cib.id(element), element.attribute("score").and_then(values::score));
    match score {
        Some(0) => return cib.directives.not_needed(id, "a score of 0 has no effect"),
        Some(score) if score.abs() < values::INFINITY => return cib.directives.needs_work(id, gaps::PREFERENCE),
        _ => {}
    }

    let supported = "score rsc with-rsc rsc-role with-rsc-role node-attribute influence from to from_role to_role";
    let is_expressible = score.is_some()
        && Cib::has_only(element, supported)
        && element.attribute("node-attribute").is_none_or(|name| name == "#uname")
        && sets.iter().all(|set| set.is_plain);
    if !is_expressible {
        let dependents = if element.has_attribute("rsc") { sets.get(..1).unwrap_or_default() } else { sets };
        return plan.mark_unsafe(cib, id, gaps::LOST_COLOCATION, &servers(dependents));
    }
    if element.attribute("influence").and_then(values::boolean) == Some(false) {
        cib.directives.needs_work(id, gaps::ON_FAIL);
    }

    // Within a set, a resource depends on the ones before it. Between sets, it depends on the next set.
    let is_apart = score == Some(-values::INFINITY);
    let inner = sets.iter().filter(|set| set.is_sequential).flat_map(|set| {
        let earlier = move |at: usize| &set.resources[if is_apart { 0 } else { at - 1 }..at];
        set.resources
            .iter()
            .enumerate()
            .skip(1)
            .flat_map(move |(at, resource)| earlier(at).iter().map(move |other| (resource, other)))
    });
    for (dependent, primary) in inner.chain(between(sets)) {
        if !cib.charge(1 + dependent.servers.len() * primary.servers.len()) {
            return;
        }
        if primary.servers.is_empty() {
            plan.mark_unsafe(cib, id, gaps::LOST_COLOCATION, &dependent.servers);
        }
        let others = if is_apart { &primary.servers[..] } else { primary.tails() };
        for (&server, &other) in
            dependent.servers.iter().flat_map(|server| others.iter().map(move |other| (server, other)))
        {
            // The later members of an ordered group follow its first.
            let is_implied = !is_apart && plan.is_clone(other) && !dependent.heads().contains(&server);
            let is_linked = is_implied
                || if is_apart { plan.separate(id, server, other) } else { plan.colocate(cib, server, other) };
            if !is_linked {
                plan.mark_unsafe(cib, id, gaps::LOST_COLOCATION, &[server]);
            }
            cib.directives.translated(
                id,
                if is_apart {
                    "`anti_affinity`, `priority` and `preemptible`"
                } else {
                    "`with`, or `after` for a clone"
                },
            );
        }
    }
}
