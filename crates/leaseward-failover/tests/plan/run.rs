//! Runs the planner against machines that execute their orders, and builds specs with relations and addresses.

use leaseward_state::network::{LinkFault, NetworkReport, Route};
use leaseward_state::order::Action;
use leaseward_state::server::{Announce, FloatingAddress, ServerSpec, ServerStatus, retrying};
use leaseward_state::{Command, Reply, Term};

use crate::world::{World, machine, server};

pub(crate) fn relate(spec: &mut ServerSpec, after: &[&str], with: Option<&str>) {
    (spec.after, spec.with) = (after.iter().copied().map(server).collect(), with.map(server));
}

pub(crate) fn add_address(spec: &mut ServerSpec, ip: &str) {
    spec.addresses.push(FloatingAddress {
        ip: ip.into(),
        interface: None,
        announce: Announce::BeforeStart,
        tickle: false,
        network_fence: false,
    });
}

impl World {
    /// Reports the state of `eth1`, which serves 10.1.0.0/24.
    pub(crate) fn link(&mut self, name: &str, fault: Option<LinkFault>) {
        let Some(session) = self.state.machine(&machine(name)).and_then(|machine| machine.session) else { return };
        let report = Box::new(NetworkReport {
            faults: fault.into_iter().map(|fault| ("eth1".into(), fault)).collect(),
            routes: vec![Route { network: [10, 1, 0, 1].into(), prefix: 24, interface: "eth1".into(), lost: false }],
            alerts: Vec::new(),
        });
        let sequence = self.state.revision().0;
        assert_eq!(
            self.apply(Command::ReportNetwork { machine: machine(name), session, sequence, report }),
            Reply::Done
        );
    }

    /// Returns a cluster whose machines m1 to m3 each have one start slot.
    pub(crate) fn with_three_machines() -> Self {
        let mut world = Self::default();
        for name in ["m1", "m2", "m3"] {
            world.machine_with(name, |profile| profile.start_slots = 1);
        }
        world
    }

    /// Executes the orders that `acts` accepts. Returns the starts as `+server@machine` and the stops as `-server`.
    pub(crate) fn execute_orders(&mut self, mut acts: impl FnMut() -> bool) -> Vec<String> {
        let (state, mut done) = (self.state.clone(), Vec::new());
        for (machine, _) in state.machines().filter(|(_, machine)| machine.session.is_some()) {
            for order in state.orders(machine).into_iter().filter(|_| acts()) {
                let status = state.server(&order.server).and_then(|server| Some(&server.assignment()?.status));
                match order.action {
                    Action::Run { .. } if !matches!(status, Some(ServerStatus::Running { .. })) => {
                        self.ready(order.server.as_str());
                        done.push(format!("+{}@{machine}", order.server));
                    }
                    Action::Stop { .. } | Action::Kill => {
                        self.dead(order.server.as_str(), None);
                        done.push(format!("-{}", order.server));
                    }
                    _ => {}
                }
            }
        }
        done
    }

    /// Plans, executes orders and waits until nothing is left to do. Simultaneous steps are joined by `&`.
    pub(crate) fn converge(&mut self) -> String {
        let mut log = Vec::new();
        for _ in 0..300 {
            let plan = self.plan(Term(1));
            for command in &plan.commands {
                self.apply(command.clone());
            }
            let done = self.execute_orders(|| true);
            if !done.is_empty() {
                log.push(done.join("&"));
            } else if plan.commands.is_empty() {
                let Some(again) = plan.again else { return log.join(" ") };
                self.now += again;
                // A server recovers by cluster time.
                if self.state.servers().any(|(name, _)| retrying(&self.state, name).is_some()) {
                    self.clock(again.as_millis() as u64);
                }
            }
        }
        panic!("no convergence: {log:?}\n{}", self.plan_text());
    }

    #[track_caller]
    pub(crate) fn assert_plan(&mut self, text: &str) {
        let plan = self.plan_text();
        assert!(plan.contains(text), "{plan}");
    }
}
