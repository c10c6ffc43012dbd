//! Which of the planner's decisions are announced, and as what.

use leaseward_state::Term;
use leaseward_state::notify::{EventKind, NotifyCommand, ReceiverName, ReceiverSpec};

use crate::world::{World, machines, ms};

fn ops() -> ReceiverName {
    "ops".parse().expect("a name")
}

impl World {
    /// Adds a receiver of all events.
    pub(crate) fn subscribe(&mut self) {
        let (command, events) = (vec!["/bin/true".into()], EventKind::ALL.iter().copied().collect());
        let spec = ReceiverSpec { command, events, timeout_ms: 1, ..ReceiverSpec::default() }.into();
        self.apply(NotifyCommand::Put { name: ops(), spec, if_version: None }.into());
    }

    /// Delivers its backlog.
    pub(crate) fn announced(&mut self) -> Vec<String> {
        let (modified, mut delivered) = (self.state.receiver(&ops()).expect("it is defined").modified, Vec::new());
        while let Some(next) = self.state.next_delivery(&ops()) {
            delivered.push(format!("{} {}", next.notification.kind.as_str(), next.notification.object()));
            let number = next.number;
            self.apply(NotifyCommand::Attempted { name: ops(), modified, number, error: None, term: Term(1) }.into());
        }
        delivered
    }

    fn announced_later(&mut self) -> Vec<String> {
        self.converge();
        self.now += ms(60_000);
        self.converge();
        self.announced()
    }
}

fn world() -> World {
    let mut world = World::with_three_machines();
    world.subscribe();
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    assert!(world.announced_later().is_empty());
    world
}

#[test]
fn loss_crash_and_shutdown_are_failovers_but_an_operators_move_is_not() {
    let mut lost = world();
    lost.close("m1");
    assert_eq!(lost.announced_later(), ["machine_lost machine/m1", "failover server/a"]);
    lost.restart_agent("m1");
    lost.move_to("a", "m1");
    assert_eq!(lost.announced_later(), ["server_moved server/a"]);
    lost.restart("a");
    assert!(lost.announced_later().is_empty());

    let mut crashed = world();
    crashed.dead("a", Some("exit 1"));
    assert_eq!(crashed.announced_later(), ["failover server/a"]);

    let mut shut_down = world();
    shut_down.dead("a", None);
    shut_down.machine_with("m1", |profile| profile.capacity = Some(0));
    assert_eq!(shut_down.announced_later(), ["failover server/a"]);
}

#[test]
fn server_that_keeps_crashing_is_announced_as_failed() {
    let mut world = world();
    assert!((0..100).any(|_| {
        world.dead("a", Some("exit 1"));
        world.announced_later().contains(&"server_failed server/a".to_owned())
    }));
}
