//! Translates one primitive: its agent, its meta attributes and its operations.

use super::agents::{self, Agent, ClaimedResources};
use super::cib::{Cib, Element, Pair, Pairs};
use super::cluster::{Cluster, utilization};
use super::plan::Draft;
use super::{gaps, values};
use crate::input::{FIX_CORRECT, ImportError};
use crate::report::Id;
use crate::spec::{Millis, Server};

/// What a primitive gets from its group, its clone and the defaults.
#[derive(Clone, Default)]
pub(super) struct Inherited<'a> {
    pub(super) meta: Pairs<'a>,
    pub(super) parameters: Pairs<'a>,
    pub(super) is_cloned: bool,
}

impl<'a> Inherited<'a> {
    /// Returns the values of a resource, which are defined by these elements.
    pub(super) fn overridden_by(&self, cib: &mut Cib<'a>, owners: &[Element<'a>]) -> Self {
        let mut meta = cib.pairs(owners, "meta_attributes");
        let mut parameters = cib.pairs(owners, "instance_attributes");
        // Old CIBs have meta attributes among the parameters.
        let old = "target-role is-managed resource-stickiness migration-threshold clone-max clone-node-max master-max \
                   master-node-max globally-unique";
        for name in old.split(' ') {
            for pair in [name.to_owned(), name.replace('-', "_")]
                .iter()
                .filter_map(|spelling| parameters.by_name.remove(spelling))
            {
                meta.by_name.entry(name.to_owned()).or_insert(pair);
            }
        }
        cib.charge(self.meta.by_name.len() + self.parameters.by_name.len() + self.meta.conditional.len());
        Self { meta: meta.inherit(&self.meta), parameters: parameters.inherit(&self.parameters), ..*self }
    }
}

pub(super) enum Primitive {
    Server(Box<Draft>),
    FenceDevice,
    WithoutSpec,
}

pub(super) fn read<'a>(
    cib: &mut Cib<'a>,
    cluster: &Cluster<'a>,
    element: Element<'a>,
    inherited: &Inherited<'a>,
    claimed: &mut ClaimedResources,
) -> Result<Primitive, ImportError> {
    let mut owners = vec![element];
    if let Some(name) = element.attribute("template") {
        let template = cib.find(name).filter(|target| target.has_tag_name("template"));
        owners
            .push(template.ok_or_else(|| cib.error(element, "the primitive's template does not exist", FIX_CORRECT))?);
    }
    let attribute = |name| owners.iter().find_map(|owner| owner.attribute(name));
    let agent = Agent {
        class: attribute("class").unwrap_or_default(),
        provider: attribute("provider").unwrap_or("heartbeat"),
        kind: attribute("type").unwrap_or_default(),
    };
    if let Some(gap) = agent.without_spec() {
        cib.skip(element, gap);
        return Ok(if gap == gaps::STONITH { Primitive::FenceDevice } else { Primitive::WithoutSpec });
    }

    let mut draft = Draft::new(cib.id(element), Server { per_machine: inherited.is_cloned, ..Server::default() });
    let effective = inherited.overridden_by(cib, &owners);
    agents::translate(cib, agent, &effective.parameters, &mut draft, claimed);
    effective.meta.by_name.iter().for_each(|(name, pair)| meta_attribute(cib, name, *pair, &mut draft));
    operations(cib, cluster, &owners, &mut draft.server);

    if let Some(pair) =
        cluster.properties.by_name.get("stop-all-resources").filter(|pair| values::boolean(pair.value) == Some(true))
    {
        cib.directives.mark_unsafe(pair.id, gaps::STOPPED, &mut draft.server);
    }
    for owner in &owners {
        utilization(cib, *owner, &cluster.properties);
        // Schemas before 1.0 have options such as `is_managed` here.
        if !Cib::has_only(*owner, "class provider type template") {
            cib.directives.mark_unsafe(cib.id(*owner), gaps::UNKNOWN, &mut draft.server);
        }
    }
    owners[1..].iter().for_each(|template| cib.directives.translated(cib.id(*template), "applied to its primitives"));
    Ok(Primitive::Server(Box::new(draft)))
}

/// The options that `resources` reads from a group or a clone, and that their primitives inherit.
const PARENT_OPTIONS: &str = "ordered collocated interleave notify globally-unique clone-max clone-min clone-node-max \
                          promotable promoted-max promoted-node-max master-max master-node-max";

/// The highest `migration-threshold` that is kept. Pacemaker moves a resource after one failed start, whereas a server
/// first uses up its restarts in place, with growing delays.
const THRESHOLD_MAX: i64 = 5;

fn meta_attribute(cib: &mut Cib<'_>, name: &str, Pair { id, value }: Pair<'_>, draft: &mut Draft) {
    let (directives, server) = (&mut cib.directives, &mut draft.server);
    let (flag, score) = (values::boolean(value), values::score(value));
    match (name, score) {
        ("target-role", _) if value.eq_ignore_ascii_case("stopped") => {
            directives.mark_unsafe(id, gaps::STOPPED, server);
        }
        ("is-managed", _) if flag == Some(false) => directives.mark_unsafe(id, gaps::STOPPED, server),
        ("maintenance", _) if flag == Some(true) => directives.mark_unsafe(id, gaps::STOPPED, server),
        ("target-role" | "is-managed" | "maintenance", _) => {
            directives.not_needed(id, "a server runs once its spec is applied");
        }

        ("resource-stickiness", Some(score)) => {
            draft.stickiness = score;
            directives.translated(id, "`failback`, if a location outweighs it");
        }
        ("priority", Some(score)) => {
            server.priority = i32::try_from(score).ok().filter(|priority| *priority != 0);
            directives.translated(id, "`priority`");
        }
        ("migration-threshold", Some(threshold @ 1..=THRESHOLD_MAX)) => {
            server.restart.get_or_insert_default().in_place = u32::try_from(threshold - 1).ok();
            directives.translated(id, "`restart.in_place`");
        }
        ("migration-threshold", Some(0..)) => {
            directives.not_needed(
                id,
                "the default of `restart.in_place` applies, so that a server that cannot start moves soon",
            );
        }
        ("failure-timeout", _) => match values::duration(value) {
            Some(Millis(0)) => directives.not_needed(id, "it is off; failures count for `restart.per`"),
            Some(timeout) => {
                server.restart.get_or_insert_default().per = Some(timeout);
                directives.translated(id, "`restart.per`");
            }
            None => directives.needs_work(id, gaps::BAD_VALUE),
        },
        ("resource-stickiness" | "priority" | "migration-threshold", _) => directives.needs_work(id, gaps::BAD_VALUE),

        ("allow-migrate", _) if flag == Some(true) => directives.needs_work(id, gaps::LIVE_MIGRATION),
        ("requires", _) if value == "unfencing" => directives.mark_unsafe(id, gaps::STONITH, server),
        ("requires", _) if value == "nothing" => directives.needs_work(id, gaps::QUORUM),
        ("multiple-active", _) if ["block", "stop_only"].contains(&value) => {
            directives.needs_work(id, gaps::MULTIPLE_ACTIVE);
        }
        ("remote-node" | "container", _) => directives.mark_unsafe(id, gaps::REMOTE_NODE, server),
        ("remote-addr" | "remote-port" | "remote-connect-timeout", _) => directives.needs_work(id, gaps::REMOTE_NODE),
        ("requires" | "multiple-active" | "allow-migrate", _) => {
            directives.not_needed(id, "a server starts only under its lease, after the previous instance is fenced");
        }
        ("description" | "comment", _) => directives.not_needed(id, "it is a comment"),
        ("critical", _) if flag == Some(true) => {
            directives.not_needed(id, "a failing server always takes its group along");
        }
        _ if PARENT_OPTIONS.split(' ').any(|known| known == name) => {}
        _ => directives.needs_work(id, gaps::UNKNOWN),
    }
}

/// Reads the timeouts, and the interval of the monitor. A primitive's own operations come before its template's.
fn operations<'a>(cib: &mut Cib<'a>, cluster: &Cluster<'a>, owners: &[Element<'a>], server: &mut Server) {
    let defaults = &cluster.operation_defaults;
    let lists = owners.iter().flat_map(|owner| cib.named(*owner, "operations"));
    let elements: Vec<_> = lists.flat_map(|list| cib.named(list, "op")).collect();

    let mut delay = time(cib, defaults, "start-delay");
    for element in elements {
        let (id, name) = (cib.id(element), element.attribute("name").unwrap_or_default());
        let mut options = cib.pairs(&[element], "meta_attributes");
        options.by_name.extend(
            element
                .attributes()
                .map(|attribute| (attribute.name().replace('_', "-"), Pair { id, value: attribute.value() })),
        );
        let is_disabled = options.flag("enabled").or(defaults.flag("enabled")) == Some(false);
        if is_disabled && name == "monitor" {
            cib.skip(element, gaps::ALWAYS_MONITORED);
            continue;
        }
        if is_disabled || !["start", "stop", "monitor"].contains(&name) {
            cib.ignore(element, "it is disabled, or Leaseward does not call this action by itself");
            continue;
        }

        cib.directives.not_needed(id, "Leaseward's default applies");
        operation(cib, id, name, &options, server);
        match time(cib, &options, "start-delay") {
            Some(_) if name != "monitor" => cib.directives.needs_work(id, gaps::DELAY),
            operation_delay => delay = delay.max(operation_delay),
        }
        for (name, pair) in cib.pairs(&[element], "instance_attributes").by_name {
            match (name.as_str(), pair.value) {
                ("depth" | "OCF_CHECK_LEVEL", "0") => cib.directives.not_needed(pair.id, "it is the default"),
                ("depth" | "OCF_CHECK_LEVEL", _) => cib.directives.needs_work(pair.id, gaps::MONITOR),
                _ => cib.directives.needs_work(pair.id, gaps::UNKNOWN),
            }
        }
    }

    // The default timeout applies where no operation has set one.
    cib.charge(defaults.by_name.len());
    classify_options(cib, "", defaults);
    if let Some(timeout) = time(cib, defaults, "timeout").filter(|_| server.vips.is_empty()) {
        server.start_timeout.get_or_insert(timeout);
        server.stop_grace.get_or_insert(timeout);
        server.ocf.iter_mut().for_each(|ocf| _ = ocf.monitor_timeout.get_or_insert(timeout));
        cib.directives.translated(defaults.by_name["timeout"].id, "the timeouts that no operation sets");
    }

    // The first monitor is repeated until it passes, which must happen within `start_timeout`.
    if let Some(delay) = delay.filter(|_| server.ocf.is_some()) {
        server.start_timeout = Some(Millis(server.start_timeout.unwrap_or(values::TIMEOUT).0 + delay.0));
    }
}

fn operation(cib: &mut Cib<'_>, id: Id, name: &str, options: &Pairs<'_>, server: &mut Server) {
    classify_options(cib, name, options);
    let (timeout, interval) = (time(cib, options, "timeout"), time(cib, options, "interval"));
    let role = options.value("role").unwrap_or("Started");

    match (name, &mut server.ocf) {
        ("start" | "stop", _) if !server.vips.is_empty() => {
            cib.directives.not_needed(id, "the agent moves the address itself");
        }
        ("start", _) if timeout.is_some() && server.start_timeout.is_none() => {
            server.start_timeout = timeout;
            cib.directives.translated(id, "`start_timeout`");
        }
        ("stop", _) if timeout.is_some() && server.stop_grace.is_none() => {
            server.stop_grace = timeout;
            cib.directives.translated(id, "`stop_grace`");
        }
        ("monitor", _) if interval.is_none() => {
            cib.directives.not_needed(id, "it only sets the timeout of Pacemaker's probe");
        }
        ("monitor", _) if role == "Stopped" => cib.directives.needs_work(id, gaps::MONITOR),
        ("monitor", _) if ["Master", "Promoted"].contains(&role) => {
            cib.directives.not_needed(id, "no instance is promoted");
        }
        ("monitor", Some(ocf)) if ocf.monitor_interval.is_none() => {
            (ocf.monitor_interval, ocf.monitor_timeout) = (interval, timeout);
            cib.directives.translated(id, "`ocf.monitor_interval` and `ocf.monitor_timeout`");
        }
        ("monitor", Some(ocf)) if ocf.monitor_interval != interval => cib.directives.needs_work(id, gaps::MONITOR),
        ("monitor", None) => {
            cib.directives.not_needed(id, "the agent watches units, addresses and mounts all the time");
        }
        _ => {}
    }
}

/// Reports the options of an operation that change what Pacemaker does.
fn classify_options(cib: &mut Cib<'_>, operation: &str, options: &Pairs<'_>) {
    for (name, Pair { id, value }) in &options.by_name {
        match (name.as_str(), *value) {
            // A server whose stop fails stays stuck, and does not start elsewhere.
            ("on-fail", "block") if operation == "stop" => {}
            ("on-fail", _) if operation == "stop" => cib.directives.needs_work(*id, gaps::FAILED_STOP),
            ("on-fail", "restart") => {}
            ("requires", "nothing") => cib.directives.needs_work(*id, gaps::QUORUM),
            ("on-fail", _) => cib.directives.needs_work(*id, gaps::ON_FAIL),
            ("id" | "name" | "description" | "role" | "interval" | "timeout" | "enabled" | "requires", _) => {}
            ("start-delay" | "interval-origin" | "record-pending", _) => {}
            _ => cib.directives.needs_work(*id, gaps::UNKNOWN),
        }
    }
}

/// Returns a duration, unless it is 0, which Pacemaker takes as unset.
fn time(cib: &mut Cib<'_>, options: &Pairs<'_>, name: &str) -> Option<Millis> {
    let pair = options.by_name.get(name)?;
    let time = values::duration(pair.value);
    if time.is_none() {
        cib.directives.needs_work(pair.id, gaps::BAD_VALUE);
    }
    time.filter(|time| time.0 > 0)
}
