//! Reads the nodes, the cluster's properties and the defaults for resources and operations.

use super::cib::{Cib, Element, Pair, Pairs};
use super::{gaps, values};
use crate::input::{FIX_SPLIT, ImportError};
use crate::limits::{MACHINE_NAME_BYTES_MAX, MACHINES_MAX};
use crate::spec::valid_name;

pub(super) struct Cluster<'a> {
    /// In the order of their names, which is how Pacemaker breaks a tie.
    pub(super) nodes: Vec<ClusterNode<'a>>,
    pub(super) properties: Pairs<'a>,
    pub(super) resource_defaults: Pairs<'a>,
    pub(super) operation_defaults: Pairs<'a>,
}

pub(super) struct ClusterNode<'a> {
    pub(super) element: Element<'a>,
    pub(super) uname: &'a str,
    pub(super) machine: String,
    pub(super) attributes: Pairs<'a>,
}

/// Properties that tune or describe Pacemaker itself, or that matter only with a fence device.
const PACEMAKER_PROPERTIES: &str = "dc-version dc-deadtime cluster-infrastructure cluster-name \
    last-lrm-refresh cluster-delay \
    pe-input-series-max pe-error-series-max pe-warn-series-max shutdown-escalation batch-limit node-action-limit \
    migration-limit load-threshold cluster-recheck-interval cluster-ipc-limit election-timeout transition-delay \
    transition-idle-timeout transition-timeout crmd-transition-delay crmd-integration-timeout crmd-finalization-timeout \
    join-integration-timeout join-finalization-timeout expected-quorum-votes enable-startup-probes \
    stop-orphan-resources stop-orphan-actions stop-removed-resources cancel-removed-actions remove-after-stop \
    node-pending-timeout node-health-base node-health-red node-health-yellow node-health-green enable-acl \
    stonith-enabled stonith-action stonith-timeout stonith-max-attempts fencing-enabled fencing-action fencing-timeout \
    fencing-max-attempts fencing-reaction fence-reaction startup-fencing concurrent-fencing priority-fencing-delay \
    shutdown-lock-limit";

pub(super) fn read<'a>(cib: &mut Cib<'a>) -> Result<Cluster<'a>, ImportError> {
    let properties = cib.pairs(&cib.sections("crm_config"), "cluster_property_set");
    properties.by_name.iter().for_each(|(name, pair)| classify_property(cib, name, *pair));

    let mut resource_defaults = cib.pairs(&cib.sections("rsc_defaults"), "meta_attributes");
    let mut operation_defaults = cib.pairs(&cib.sections("op_defaults"), "meta_attributes");
    // Before Pacemaker 2, properties held these defaults.
    let inherit = |defaults: &mut Pairs<'a>, name: &str, property| {
        if let Some(pair) = properties.by_name.get(property) {
            defaults.by_name.entry(name.to_owned()).or_insert(*pair);
        }
    };
    inherit(&mut resource_defaults, "resource-stickiness", "default-resource-stickiness");
    inherit(&mut resource_defaults, "migration-threshold", "default-migration-threshold");
    inherit(&mut resource_defaults, "is-managed", "is-managed-default");
    inherit(&mut operation_defaults, "timeout", "default-action-timeout");

    for (section, gap) in [("fencing-topology", gaps::STONITH), ("alerts", gaps::ALERTS), ("acls", gaps::ACCESS)] {
        cib.section(section).into_iter().for_each(|element| cib.skip(element, gap));
    }

    let nodes = nodes(cib, &properties)?;
    // Corosync's `two_node` lets one node of a pair go on, and is not in the CIB.
    if nodes.len() == 2 {
        cib.directives.note("two machines survive the loss of one only with a witness or PostgreSQL (see how-to/two-machines.md in the manual)");
    }
    Ok(Cluster { nodes, properties, resource_defaults, operation_defaults })
}

fn classify_property(cib: &mut Cib<'_>, name: &str, Pair { id, value }: Pair<'_>) {
    let is_on = values::boolean(value) == Some(true);
    let directives = &mut cib.directives;
    match name {
        "symmetric-cluster" => directives.translated(id, "decides which machines are `candidates`"),
        "no-quorum-policy" if ["ignore", "freeze", "demote"].contains(&value) => {
            directives.needs_work(id, gaps::QUORUM);
        }
        "no-quorum-policy" => directives.not_needed(id, "without a quorum, Leaseward always stops every server"),
        "start-failure-is-fatal" => directives.not_needed(id, "a failed start is retried, and then the server moves"),
        "maintenance-mode" if is_on => directives.needs_work(id, gaps::MAINTENANCE),
        "have-watchdog" if is_on => directives.needs_work(id, gaps::WATCHDOG),
        "shutdown-lock" if is_on => directives.needs_work(id, gaps::MAINTENANCE),
        "stonith-watchdog-timeout" | "fencing-watchdog-timeout"
            if values::duration(value).is_none_or(|timeout| timeout.0 > 0) =>
        {
            directives.needs_work(id, gaps::WATCHDOG);
        }
        "placement-strategy" if value != "default" => directives.needs_work(id, gaps::CAPACITY),
        "node-health-strategy" if value != "none" => directives.needs_work(id, gaps::HEALTH),
        "maintenance-mode"
        | "have-watchdog"
        | "shutdown-lock"
        | "stonith-watchdog-timeout"
        | "fencing-watchdog-timeout"
        | "placement-strategy"
        | "node-health-strategy"
        | "stop-all-resources" => directives.not_needed(id, "it is off"),
        // The resources that inherit these classify them.
        "default-resource-stickiness"
        | "default-migration-threshold"
        | "is-managed-default"
        | "default-action-timeout" => {}
        _ if PACEMAKER_PROPERTIES.split(' ').any(|property| property == name) => {
            directives.not_needed(id, "it configures Pacemaker itself, or its fence devices");
        }
        _ => directives.needs_work(id, gaps::UNKNOWN),
    }
}

fn nodes<'a>(cib: &mut Cib<'a>, properties: &Pairs<'a>) -> Result<Vec<ClusterNode<'a>>, ImportError> {
    let mut nodes: Vec<ClusterNode<'a>> = Vec::new();
    for element in cib.section("nodes").into_iter().filter(|element| element.has_tag_name("node")) {
        let (id, uname) = (cib.id(element), element.attribute("uname").or(element.attribute("id")).unwrap_or_default());
        let machine = valid_name(uname, MACHINE_NAME_BYTES_MAX);
        if element.attribute("type") == Some("ping") {
            cib.ignore(element, "it runs no resources");
            continue;
        }
        if nodes.len() == MACHINES_MAX {
            return Err(cib.error(element, format!("there are more than {MACHINES_MAX} nodes"), FIX_SPLIT));
        }

        cib.directives.translated(id, format!("the machine {machine} in `candidates`"));
        let is_repeated = nodes.iter().any(|other| other.machine == machine);
        if machine != uname || is_repeated {
            cib.directives.needs_work(id, gaps::NODE_NAME);
        }
        if element.attribute("type") == Some("remote") {
            cib.directives.needs_work(id, gaps::REMOTE_NODE);
        }
        if !Cib::has_only(element, "uname type") {
            cib.directives.needs_work(id, gaps::UNKNOWN);
        }

        let attributes = cib.pairs(&[element], "instance_attributes");
        for (name, Pair { id, value }) in &attributes.by_name {
            if ["standby", "maintenance"].contains(&name.as_str()) && values::boolean(value) == Some(true) {
                cib.directives.needs_work(*id, gaps::MAINTENANCE);
            } else {
                cib.directives.not_needed(*id, "location rules are evaluated with its present value");
            }
        }
        utilization(cib, element, properties);
        if !is_repeated {
            nodes.push(ClusterNode { element, uname, machine, attributes });
        }
    }

    if nodes.is_empty() {
        return Err(cib.refusal("the CIB has no nodes", "export the whole CIB from a cluster that has been started"));
    }
    nodes.sort_by_key(|node| natural_order(node.uname));
    Ok(nodes)
}

/// Returns a key by which `node2` comes before `node10`.
fn natural_order(name: &str) -> Vec<String> {
    let runs = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    let text = |run: &[u8]| String::from_utf8_lossy(run).to_lowercase();
    runs.map(|run| if run[0].is_ascii_digit() { format!("{:0>20}", text(run)) } else { text(run) }).collect()
}

/// Classifies the capacities of a node or a resource.
pub(super) fn utilization<'a>(cib: &mut Cib<'a>, owner: Element<'a>, properties: &Pairs<'a>) {
    for set in cib.named(owner, "utilization") {
        match properties.value("placement-strategy").unwrap_or("default") {
            "default" => cib.ignore(set, "Pacemaker ignores it without a placement-strategy"),
            _ => cib.skip(set, gaps::CAPACITY),
        }
    }
}
