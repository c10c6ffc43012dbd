//! Compares the planner with Pacemaker's scheduler, over generated CIBs whose import leaves nothing to do.
//!
//! Both start from the same placement and get the same fault. Whatever Pacemaker then runs must run here too. The
//! exception is a resource that gives way in a negative colocation, whose room depends on how ties are broken.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_failover::InstancePlanner;
use leaseward_failover::plan::{LeaderObservations, plan};
use leaseward_http::desired::{Kind, Spec};
use leaseward_import::{Finding, Import, Source, import_pacemaker};
use leaseward_state::command::{OpenMachine, ServerReport};
use leaseward_state::machine::MachineProfile;
use leaseward_state::order::Action;
use leaseward_state::server::{Certificate, Exit, FenceLevel, ServerStatus};
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, Reply, State, Term, UnixMillis};
use leaseward_test_support::{has_program, system_command};

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }
}

/// A generated configuration. A resource is one letter, with which the names of its primitives begin.
#[derive(Default)]
struct Configuration {
    nodes: &'static [&'static str],
    primitives: Vec<String>,
    resources: String,
    constraints: String,
    /// The dependents of negative colocations, and the resources that need them.
    yielding: BTreeSet<char>,
}

fn set(tag: &str, id: &str, name: &str, value: &str) -> String {
    format!("<{tag} id='{id}-{name}-set'><nvpair id='{id}-{name}' name='{name}' value='{value}'/></{tag}>")
}

impl Configuration {
    fn new(rng: &mut Rng) -> Self {
        let mut new = Self { nodes: &["m1", "m2", "m3", "m4"][..*rng.pick(&[2, 2, 3, 3, 4])], ..Self::default() };
        let mut earlier: Vec<(char, Vec<String>)> = Vec::new();
        for letter in ('a'..).take(2 + rng.below(3)) {
            let names = new.add_resource(rng, letter);
            for _ in 0..rng.below(3) {
                let score = rng.pick(&["-INFINITY", "-INFINITY", "-50", "50", "200", "INFINITY"]);
                let (subject, node) = (rng.pick(&names), rng.pick(new.nodes));
                new.constrain(&format!("location rsc='{subject}' node='{node}' score='{score}'"));
            }

            for (resource, others) in &earlier {
                let (subject, other) = (rng.pick(&names), rng.pick(others));
                let (sign, is_ordered) = (*rng.pick(&["", "", "+", "-"]), rng.below(4) == 0);
                if !sign.is_empty() {
                    new.constrain(&format!("colocation rsc='{subject}' with-rsc='{other}' score='{sign}INFINITY'"));
                }
                if is_ordered {
                    new.constrain(&format!("order first='{other}' then='{subject}'"));
                }
                if sign == "-" || (sign == "+" || is_ordered) && new.yielding.contains(resource) {
                    new.yielding.insert(letter);
                }
            }
            earlier.push((letter, names));
        }
        new
    }

    fn constrain(&mut self, text: &str) {
        self.constraints += &format!("<rsc_{text} id='rule{}'/>\n", self.constraints.len());
    }

    /// Returns the names that constraints may use for the resource.
    fn add_resource(&mut self, rng: &mut Rng, letter: char) -> Vec<String> {
        let (tag, size) = *rng.pick(&[("", 1), ("", 1), ("", 1), ("group", 2), ("group", 3), ("clone", 1)]);
        let members: Vec<_> = (0..size).map(|at| format!("{letter}{at}")).collect();
        let inner: String = members.iter().map(|id| self.primitive(rng, id, tag == "clone")).collect();
        let (text, names) = match tag {
            "" => (inner, members),
            _ => {
                let named = members.into_iter().filter(|_| tag == "group" && rng.below(4) == 0);
                (format!("<{tag} id='{letter}'>\n{inner}</{tag}>\n"), named.chain([letter.to_string()]).collect())
            }
        };
        self.resources += &text;
        names
    }

    fn primitive(&mut self, rng: &mut Rng, id: &str, is_cloned: bool) -> String {
        self.primitives.push(id.to_owned());
        let (agent, mut inner) = match !is_cloned && rng.below(3) == 0 {
            true => ("IPaddr2", set("instance_attributes", id, "ip", &format!("10.0.0.{}", self.primitives.len()))),
            false => ("Dummy", String::new()),
        };
        for (name, values) in [
            ("migration-threshold", &["", "1", "1", "2", "3", "5"]),
            ("resource-stickiness", &["", "", "", "1", "100", "INFINITY"]),
            ("priority", &["", "", "", "", "1", "10"]),
            ("failure-timeout", &["", "", "", "", "", "60s"]),
        ] {
            let value = Some(rng.pick(values)).filter(|value| !value.is_empty());
            inner.extend(value.map(|value| set("meta_attributes", id, name, value)));
        }
        format!("<primitive id='{id}' class='ocf' provider='heartbeat' type='{agent}'>{inner}</primitive>\n")
    }

    fn cib(&self, status: &str) -> String {
        let nodes: String = self.nodes.iter().map(|node| format!("<node id='{node}' uname='{node}'/>")).collect();
        format!(
            "<cib validate-with='pacemaker-3.0' crm_feature_set='3.1.0' admin_epoch='0' epoch='1' num_updates='0' \
             have-quorum='1'>\
             <configuration><crm_config>{}</crm_config>\n<nodes>{nodes}</nodes>\n<resources>\n{}</resources>\n\
             <constraints>\n{}</constraints></configuration><status>{status}</status></cib>",
            set("cluster_property_set", "options", "stonith-enabled", "false"),
            self.resources,
            self.constraints,
        )
    }

    /// Returns the primitives that Pacemaker runs after a fault. `placement` has their nodes before it. `None` if
    /// Pacemaker cannot execute its own plan.
    fn simulate(&self, placement: &BTreeMap<&str, Vec<String>>, fault: &Fault<'_>) -> Option<BTreeSet<String>> {
        let (mut command, mut status) = (system_command("crm_simulate"), String::new());
        for node in self.nodes.iter().filter(|node| **node != fault.lost) {
            let mut attributes = String::new();
            for (id, nodes) in placement {
                if *id == fault.broken && fault.on.contains(node) {
                    // The controller records a failed start in this way.
                    attributes = format!("<nvpair id='{node}-count' name='fail-count-{id}#start_0' value='INFINITY'/>");
                } else if nodes.iter().any(|home| home == node) {
                    command.arg(format!("--op-inject={id}_start_0@{node}=0"));
                }
            }
            status += &format!(
                "<node_state id='{node}' uname='{node}' in_ccm='true' crmd='online' join='member' expected='member'>\
                 <transient_attributes id='{node}'><instance_attributes id='status-{node}'>{attributes}\
                 </instance_attributes></transient_attributes></node_state>"
            );
        }

        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("cib.xml"), self.cib(&status)).expect("written");
        command.args(["--xml-file=cib.xml", "--simulate", "--output-as=xml"]);
        let output = command.current_dir(&dir).env("CIB_shadow_dir", dir.path()).output().expect("it runs");
        let text = String::from_utf8_lossy(&output.stdout);
        if text.contains("An invalid transition was produced") {
            return None;
        }
        assert!(output.status.success(), "{output:?}");

        let (_, revised) = text.split_once("<revised_cluster_status").expect("it shows the result");
        let started = revised.lines().filter(|line| line.contains(r#" role="Started""#));
        Some(started.filter_map(|line| line.split(['"', ':']).nth(1)).map(str::to_owned).collect())
    }
}

/// A lost node, or a primitive that fails on some nodes and cannot start there again.
#[derive(Debug, Default)]
struct Fault<'a> {
    lost: &'a str,
    broken: &'a str,
    on: Vec<&'a str>,
}

/// The state and the planner, with machines that obey at once.
#[derive(Clone, Default)]
struct Cluster {
    state: State,
    now: Duration,
    /// Why servers wait, according to the last plan.
    waiting: String,
}

impl Cluster {
    fn new(nodes: &[&str], import: &Import) -> Self {
        let mut cluster = Self::default();
        for (instance, node) in (1..).zip(nodes) {
            cluster.apply(Command::OpenMachine(OpenMachine {
                machine: node.parse().expect("a name"),
                incarnation: Incarnation { boot_id: "b".into(), instance },
                profile: MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() },
                swept: false,
                ttl_ms: 3_000,
            }));
        }

        // A spec is refused until those that it names exist.
        let mut open: Vec<_> = import.servers.iter().collect();
        for _ in &import.servers {
            open.retain(|(name, text)| {
                let Ok(Spec::Server(file)) = Spec::parse(Kind::Server, text) else { panic!("{text}") };
                let spec = file.to_stored().expect("it is valid");
                let put =
                    Command::PutServer { server: name.parse().expect("a name"), spec: spec.into(), if_version: None };
                matches!(cluster.apply(put), Reply::Refused(_))
            });
        }
        assert!(open.is_empty(), "{open:?}");
        cluster.settle("", &[]);
        cluster
    }

    fn apply(&mut self, command: Command) -> Reply {
        let (revision, now) = (self.state.revision().next(), self.now.as_millis() as u64);
        let entry = Entry {
            revision,
            term: Term(1),
            at: UnixMillis(now),
            elapsed: ClusterMillis(now),
            request: command.into(),
        };
        self.state.apply(&entry).reply
    }

    /// Runs for up to 60 simulated seconds, in which the server `broken` always fails on these machines.
    fn settle(&mut self, broken: &str, on: &[&str]) {
        let (mut observed, mut instances) = (LeaderObservations::default(), InstancePlanner::default());
        let end = self.now + Duration::from_secs(60);
        while self.now < end {
            let before = self.state.revision();
            observed.observe(&self.state, self.now, UnixMillis(self.now.as_millis() as u64));
            let mut plan = plan(&self.state, &observed, self.now, Term(1));
            instances.extend(&mut plan, &self.state, self.now, Term(1));
            plan.commands.into_iter().for_each(|command| drop(self.apply(command)));
            self.execute_orders(broken, on);

            if self.state.revision() == before {
                self.waiting = format!("{:?}", plan.waiting);
                let Some(next_plan) = plan.again else { return };
                self.now += next_plan;
            }
            assert!(before.0 < 10_000, "the planner does not converge");
        }
    }

    fn execute_orders(&mut self, broken: &str, on: &[&str]) {
        let state = self.state.clone();
        for (machine, _) in state.machines().filter(|(_, machine)| machine.session.is_some()) {
            for order in state.orders(machine) {
                let server = state.server(&order.server).expect("it exists");
                let (Some(assignment), Some(token)) = (server.assignment(), server.last_token) else { continue };
                let mut report =
                    |report| drop(self.apply(Command::ReportServer { server: order.server.clone(), token, report }));
                let certificate =
                    Certificate { token, boot_id: "b".into(), proven_at_boottime_ns: 1, exit: Exit::Code(0) };
                match order.action {
                    Action::Run { .. }
                        if is_instance_of(order.server.as_str(), broken) && on.contains(&machine.as_str()) =>
                    {
                        for restarts in 1..=server.spec.restart.in_place {
                            report(ServerReport::Crashed { restarts, why: "exit 1".into() });
                        }
                        report(ServerReport::Dead { certificate, failure: Some("exit 1".into()) });
                    }
                    Action::Run { .. } if !matches!(assignment.status, ServerStatus::Running { .. }) => {
                        report(ServerReport::Status { status: ServerStatus::Running { pid: 7 }, restarts: 0 });
                    }
                    Action::Stop { .. } | Action::Kill => report(ServerReport::Dead { certificate, failure: None }),
                    _ => {}
                }
            }
        }
    }

    /// Returns the machines on which a server or its instances run.
    fn machines(&self, server: &str) -> Vec<String> {
        let instances = self.state.servers().filter(|(name, _)| is_instance_of(name.as_str(), server));
        let running = instances
            .filter_map(|(_, it)| it.assignment())
            .filter(|at| matches!(at.status, ServerStatus::Running { .. }));
        running.map(|at| at.machine.to_string()).collect()
    }
}

fn is_instance_of(instance: &str, server: &str) -> bool {
    instance.split('.').next() == Some(server)
}

#[derive(Debug, Default)]
struct Counts {
    imports: usize,
    faults: usize,
    /// The runs of `crm_simulate`, and the primitives that it started in them.
    simulations: usize,
    started: usize,
    /// Faults for which Pacemaker has no result.
    undecided: usize,
    /// Servers that give way and find no room, although they do in Pacemaker.
    unplaced: usize,
}

/// Returns a line for each server that stays down here, and should not.
fn compare(configuration: &Configuration, import: &Import, counts: &mut Counts) -> Vec<String> {
    let server_of = |id: &str| {
        let finding = import.findings.iter().find(|it| it.directive.strip_prefix("primitive ") == Some(id));
        finding.and_then(|it| it.detail.split(['/', '.']).nth(1)).unwrap_or_default()
    };
    let Configuration { nodes, primitives, yielding, .. } = configuration;
    let healthy = Cluster::new(nodes, import);
    let placement: BTreeMap<_, _> =
        primitives.iter().map(|id| (id.as_str(), healthy.machines(server_of(id)))).collect();

    let mut faults = vec![Fault::default()];
    faults.extend(nodes.iter().map(|lost| Fault { lost, ..Fault::default() }));
    for (broken, hosts) in &placement {
        let places = hosts.iter().map(|home| vec![home.as_str()]).chain([nodes.to_vec()]);
        faults.extend(places.map(|on| Fault { lost: "", broken, on }));
    }

    let mut mismatches = Vec::new();
    for fault in faults {
        let mut cluster = healthy.clone();
        let lost = healthy.state.machines().filter(|(name, _)| name.as_str() == fault.lost);
        cluster
            .apply(Command::CloseSessions { sessions: lost.filter_map(|(_, it)| it.session).collect(), term: Term(1) });
        cluster.settle(server_of(fault.broken), &fault.on);

        // Pacemaker takes most of the time, and cannot do better if all that can run does.
        let unstartable = if fault.on == *nodes { fault.broken } else { "" };
        let names = import.servers.iter().map(|(name, _)| name).filter(|name| *name != server_of(unstartable));
        let down: Vec<_> = names.filter(|name| cluster.machines(name).is_empty()).collect();
        counts.faults += 1;
        if down.is_empty() {
            continue;
        }

        let Some(started) = configuration.simulate(&placement, &fault) else {
            counts.undecided += 1;
            continue;
        };
        assert!(!started.contains(unstartable), "Pacemaker ignored {fault:?}");
        counts.simulations += 1;
        counts.started += primitives.iter().filter(|id| started.contains(*id)).count();
        for name in down {
            if !primitives.iter().filter(|id| server_of(id) == name).all(|id| started.contains(id)) {
                continue;
            }
            if name.starts_with(|letter| yielding.contains(&letter)) {
                counts.unplaced += 1;
            } else {
                mismatches.push(format!("{name} stays down after {fault:?}, from {placement:?}: {}", cluster.waiting));
            }
        }
    }
    mismatches
}

#[test]
fn no_primary_stays_down_where_pacemaker_runs_it() {
    // Its package installs a second cluster manager, so the gate does not have it.
    leaseward_test_support::only_in_slow_suite!();
    if !has_program("crm_simulate") {
        return;
    }
    let seeds: Vec<u64> = (0..500).collect();
    let (mut counts, mut failed) = (Counts::default(), Vec::new());
    for &seed in &seeds {
        let configuration = Configuration::new(&mut Rng(seed));
        let cib = configuration.cib("");
        let import = import_pacemaker(&Source { path: "cib.xml".to_owned(), bytes: cib.clone().into() }).unwrap();
        if import.findings.iter().any(Finding::is_open) {
            continue;
        }
        counts.imports += 1;
        let mismatches = compare(&configuration, &import, &mut counts);
        if !mismatches.is_empty() {
            println!("seed {seed}:\n{}\n{cib}", mismatches.join("\n"));
            failed.push(seed);
        }
    }
    println!("{} configurations: {counts:?}", seeds.len());
    assert!(failed.is_empty(), "seeds {failed:?}");
    assert!(counts.started > 0, "nothing was compared");
    assert!(counts.undecided * 100 <= counts.simulations, "Pacemaker has no result for too many faults");
}
