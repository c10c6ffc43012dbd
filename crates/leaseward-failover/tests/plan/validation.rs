//! Tests spec validation: servers that no machine can run, or that leave no spare capacity for a failure.

use leaseward_state::server::FenceLevel;

use crate::world::{World, machines};

fn sized(machines: &[(&str, u32)]) -> World {
    let mut world = World::default();
    for (name, capacity) in machines {
        world.machine_with(name, |profile| profile.capacity = Some(*capacity));
    }
    world
}

#[test]
fn unsatisfiable_spec_is_refused_with_reasons() {
    let mut world = World::default();
    assert_eq!(world.misfit("a", |spec| spec.candidates = machines(&["m1"])), None, "servers may be defined first");
    world.machine("m1", FenceLevel::F1);
    world.machine_with("m2", |profile| profile.capacity = Some(2));
    assert_eq!(world.misfit("a", |_| ()), None);
    assert_eq!(
        world.misfit("a", |spec| spec.requires_fence = FenceLevel::F3).expect("refused"),
        "no machine meets the server's requirements: m1: its fence level is F1; F3 is required; \
         m2: its fence level is F2; F3 is required"
    );
    assert_eq!(
        world.misfit("a", |spec| spec.candidates = machines(&["m7", "m8"])).expect("refused"),
        "no machine meets the server's requirements: m7: unknown machine; m8: unknown machine"
    );
    let too_large = |spec: &mut leaseward_state::server::ServerSpec| {
        spec.weight = 3;
        spec.candidates = machines(&["m2"]);
    };
    assert_eq!(
        world.misfit("a", too_large).expect("refused"),
        "no machine meets the server's requirements: m2: not enough capacity: 3 needed, 2 free"
    );
    let labelled =
        |spec: &mut leaseward_state::server::ServerSpec| drop(spec.labels.insert("gpu".into(), "yes".into()));
    assert!(world.misfit("a", labelled).expect("refused").contains("label gpu=yes is required, but missing"));
    // One suitable candidate is enough, even if it is disconnected.
    assert_eq!(world.misfit("a", |spec| spec.candidates = machines(&["m7", "m2"])), None);
    world.close("m2");
    assert_eq!(world.misfit("a", |spec| spec.candidates = machines(&["m2"])), None);
}

#[test]
fn spare_capacity_must_cover_one_machine_loss() {
    let mut world = sized(&[("m1", 4), ("m2", 4), ("m3", 2)]);
    let weight = |weight: u32| move |spec: &mut leaseward_state::server::ServerSpec| spec.weight = weight;
    assert_eq!(world.misfit("a", weight(4)), None);
    world.server("a", weight(4));
    assert_eq!(world.misfit("b", weight(2)), None, "6 are left without m1");
    // m3 could not take it, so it is not counted.
    assert_eq!(
        world.misfit("b", weight(3)).expect("refused"),
        "`weight`: if m2 were lost, the servers restricted to these machines would need a capacity of 7, \
         but only 4 would remain"
    );
    // The same server again, and smaller, is no new load.
    world.server("b", weight(2));
    assert_eq!(world.misfit("b", weight(1)), None);
    // Servers that do not migrate, or that can run outside the pool, need no spare capacity in it.
    assert_eq!(
        world.misfit("c", |spec| {
            spec.weight = 3;
            spec.migrates = false;
        }),
        None
    );
    world.machine("m4", FenceLevel::F2);
    assert_eq!(world.misfit("c", weight(3)), None, "m4 has no bound");
    // Only servers that are restricted to these candidates count.
    let pinned = |weight: u32| {
        move |spec: &mut leaseward_state::server::ServerSpec| {
            spec.weight = weight;
            spec.candidates = machines(&["m1", "m2"]);
        }
    };
    assert_eq!(world.misfit("c", pinned(4)), None);
    world.server("c", pinned(4));
    assert!(world.misfit("d", pinned(1)).is_some());
    // An existing shortage does not block another server.
    world.server("d", pinned(1));
    assert_eq!(world.misfit("e", pinned(1)), None);
}

#[test]
fn single_machine_needs_no_spare_capacity() {
    let world = sized(&[("m1", 4)]);
    assert_eq!(world.misfit("a", |spec| spec.weight = 4), None);
}
