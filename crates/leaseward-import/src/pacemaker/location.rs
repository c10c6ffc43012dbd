//! Adds the scores of location constraints to the servers. Rules are evaluated with the nodes' permanent attributes.

use std::cmp::Ordering;

use super::cib::{Cib, Element};
use super::cluster::{Cluster, ClusterNode};
use super::plan::{Plan, Target};
use super::{gaps, values};
use crate::limits::DEPTH_MAX;

pub(super) fn read<'a>(cib: &mut Cib<'a>, cluster: &Cluster<'a>, plan: &mut Plan<'a>) {
    for element in cib.section("constraints").into_iter().filter(|element| element.has_tag_name("rsc_location")) {
        let id = cib.id(element);
        cib.ignore(element, "it concerns no server, or no node");
        let Some(targets) = targets(cib, plan, element) else {
            cib.directives.needs_work(id, gaps::UNDEFINED);
            continue;
        };
        let servers: Vec<_> = targets.iter().flat_map(|target| target.servers.clone()).collect();
        if servers.is_empty() || !cib.charge(servers.len() * cluster.nodes.len() / 8) {
            continue;
        }

        if !cib.named(element, "lifetime").is_empty() {
            cib.directives.needs_work(id, gaps::LIFETIME);
        }

        // The constraint names a node itself, or each of its rules gives scores.
        let rules = cib.named(element, "rule");
        for part in if rules.is_empty() { vec![element] } else { rules } {
            match scores(cib, cluster, element, part) {
                Some(scores) if scores.is_empty() => {}
                Some(scores) => {
                    targets.iter().for_each(|target| add(plan, target, &scores));
                    cib.directives.translated(id, "`candidates`");
                }
                // Without a preference, the server is only placed worse. Without a ban, it runs where it must not.
                None if part.attribute("score").and_then(values::score).is_some_and(|score| score >= 0) => {
                    cib.directives.needs_work(id, gaps::LOST_RULE);
                }
                None => plan.mark_unsafe(cib, id, gaps::LOST_RULE, &servers),
            }
        }
    }
}

/// Returns the resources of a constraint, or nothing if one does not exist.
fn targets<'a>(cib: &Cib<'a>, plan: &Plan<'a>, constraint: Element<'a>) -> Option<Vec<Target>> {
    let references = cib.named(constraint, "resource_set").into_iter().flat_map(|set| cib.named(set, "resource_ref"));
    let mut names: Vec<_> =
        references.filter_map(|reference| reference.attribute("id")).chain(constraint.attribute("rsc")).collect();
    if let Some(pattern) = constraint.attribute("rsc-pattern").filter(|_| cib.charge(10_000)) {
        let (is_wanted, pattern) = pattern.strip_prefix('!').map_or((true, pattern), |rest| (false, rest));
        let regex = fancy_regex::RegexBuilder::new(pattern).backtrack_limit(1000).build().ok()?;
        names.extend(
            plan.top_level.iter().filter(|name| regex.is_match(**name).is_ok_and(|is_match| is_match == is_wanted)),
        );
    }

    let mut targets = Vec::new();
    for name in names {
        let resolved = plan.resolve(name)?;
        if cib.charge(resolved.len()) {
            targets.extend(resolved);
        }
    }
    Some(targets)
}

/// A group's score counts once. It still allows or bans each member.
fn add(plan: &mut Plan<'_>, target: &Target, scores: &[(usize, i64)]) {
    for at in &target.servers {
        let is_counted = target.servers.iter().find(|server| plan.root(**server) == plan.root(*at)) == Some(at);
        for &(node, score) in scores {
            let total = plan.drafts[*at].scores.entry(node).or_insert(0);
            *total = values::add(*total, if is_counted || score == -values::INFINITY { score } else { 0 });
        }
    }
}

/// Returns the score that a constraint or one of its rules gives to each node, or nothing if that is not constant.
fn scores<'a>(
    cib: &Cib<'a>,
    cluster: &Cluster<'a>,
    constraint: Element<'a>,
    part: Element<'a>,
) -> Option<Vec<(usize, i64)>> {
    let mut roles =
        constraint.descendants().take_while(|_| cib.charge(1)).filter_map(|element| element.attribute("role"));
    let supported = "rsc rsc-pattern node score role resource-discovery";
    if !roles.all(|role| role.eq_ignore_ascii_case("started")) || !Cib::has_only(constraint, supported) {
        return None;
    }

    let mut scores = Vec::new();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let applies = match part.attribute("node") {
            Some(name) => name.eq_ignore_ascii_case(node.uname),
            None => holds(cib, cluster, node, part, 0)?,
        };
        if applies {
            let score = match part.attribute("score-attribute").or(part.attribute("score_attribute")) {
                // Pacemaker bans a node that lacks the attribute.
                Some(name) => attribute(cluster, node, name)?.unwrap_or("-INFINITY"),
                None => part.attribute("score")?,
            };
            scores.push((at, values::score(score)?));
        }
    }
    Some(scores)
}

/// Returns whether a rule or an expression holds for a node, or nothing if that is not constant.
fn holds<'a>(
    cib: &Cib<'a>,
    cluster: &Cluster<'a>,
    node: &ClusterNode<'a>,
    element: Element<'a>,
    depth: usize,
) -> Option<bool> {
    // A reference can make a rule contain itself.
    if element.has_tag_name("rule") && depth < DEPTH_MAX {
        let children = cib.children(element).into_iter();
        let results = children.map(|child| holds(cib, cluster, node, child, depth + 1)).collect::<Option<Vec<_>>>()?;
        let is_or = element.attribute("boolean-op").or(element.attribute("boolean_op")) == Some("or");
        return Some(if is_or { results.contains(&true) } else { !results.contains(&false) });
    }
    if !element.has_tag_name("expression") || !cib.charge(cluster.nodes.len() / 8) {
        return None;
    }
    if element.attribute("value-source").is_some_and(|source| source != "literal") {
        return None;
    }

    let actual = attribute(cluster, node, element.attribute("attribute")?)?;
    let operation = element.attribute("operation")?;
    let (Some(actual), Some(expected)) = (actual, element.attribute("value")) else {
        return Some(match operation {
            "defined" => actual.is_some(),
            "not_defined" => actual.is_none(),
            other => other == "ne",
        });
    };

    let is_equality = ["eq", "ne", "defined", "not_defined"].contains(&operation);
    let order = match element.attribute("type").unwrap_or(if is_equality { "string" } else { "number" }) {
        "string" => actual.to_lowercase().cmp(&expected.to_lowercase()),
        "number" | "integer" => actual.parse::<f64>().ok()?.partial_cmp(&expected.parse().ok()?)?,
        _ => return None,
    };
    Some(match operation {
        "defined" => true,
        "not_defined" => false,
        "eq" => order == Ordering::Equal,
        "ne" => order != Ordering::Equal,
        "lt" => order == Ordering::Less,
        "gt" => order == Ordering::Greater,
        "lte" => order != Ordering::Greater,
        "gte" => order != Ordering::Less,
        _ => return None,
    })
}

/// Returns a node's attribute if it has one. Returns nothing for an attribute that no node has permanently, because an
/// agent such as `ping` then sets it at run time.
fn attribute<'a>(cluster: &Cluster<'a>, node: &ClusterNode<'a>, name: &str) -> Option<Option<&'a str>> {
    match name {
        "#uname" => Some(Some(node.uname)),
        "#id" => Some(node.element.attribute("id")),
        "#kind" => Some(Some(if node.element.attribute("type") == Some("remote") { "remote" } else { "cluster" })),
        "#cluster-name" => Some(cluster.properties.value("cluster-name")),
        "#site-name" => Some(node.attributes.value("site-name").or(cluster.properties.value("cluster-name"))),
        _ if !node.attributes.conditional.is_empty() => None,
        _ => cluster
            .nodes
            .iter()
            .any(|other| other.attributes.value(name).is_some())
            .then(|| node.attributes.value(name)),
    }
}
