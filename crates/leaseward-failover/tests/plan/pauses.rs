//! Tests which paused servers start again.

use leaseward_state::command::ServerReport;
use leaseward_state::policy::Pause;
use leaseward_state::server::{IdleCause, ServerCommand, ServerStatus, Wanted};
use leaseward_state::{Reply, UnixMillis};

use crate::world::{World, machine, machines, ms, server};

/// Returns a cluster in maintenance mode, whose server runs on its second candidate.
fn in_maintenance() -> World {
    let mut world = World::with_three_machines();
    world.server("pay", |spec| spec.candidates = machines(&["m1", "m2", "m3"]));
    world.converge();
    world.move_to("pay", "m2");
    assert_eq!(world.converge(), "-pay +pay@m2");
    world.policy(|policy| policy.maintenance = Some(Pause { why: "new switches".into(), until: None }));
    world
}

fn report_status(world: &mut World, status: ServerStatus) {
    world.report("pay", |_| ServerReport::Status { status, restarts: 0 });
}

#[test]
fn a_paused_server_that_lost_its_lease_waits_for_its_own_machine() {
    let mut world = in_maintenance();
    world.close("m2");
    world.converge();
    world.now += ms(60_000);
    assert_eq!(world.converge(), "");
    world.assert_plan("paused: new switches; it can start only on m2: its agent is not connected");
    world.restart_agent("m2");
    assert_eq!(world.converge(), "+pay@m2");
}

#[test]
fn a_paused_server_that_its_agent_stopped_for_the_deadline_starts_again() {
    let mut stopped = in_maintenance();
    stopped.dead("pay", None);
    assert_eq!(stopped.reload().converge(), "+pay@m2");

    let mut killed = in_maintenance();
    let token = killed.state.server(&server("pay")).and_then(|it| it.last_token).expect("it runs");
    let explained = ServerCommand::ExplainExit { machine: machine("m2"), server: server("pay"), token };
    assert_eq!(killed.apply(explained.into()), Reply::Done);
    killed.dead("pay", Some("killed with its shim"));
    assert_eq!(killed.converge(), "+pay@m2");

    killed.dead("pay", Some("exit 1"));
    assert_eq!(killed.converge(), "", "the reason of an earlier stop does not excuse a crash");
}

#[test]
fn a_paused_group_starts_again_in_order() {
    let mut world = in_maintenance();
    world.policy(|policy| policy.maintenance = None);
    world.server("web", |spec| {
        (spec.with, spec.after) = (Some(server("pay")), vec![server("pay")]);
    });
    assert_eq!(world.converge(), "+web@m2");
    world.policy(|policy| policy.maintenance = Some(Pause { why: String::new(), until: None }));
    world.close("m2");
    world.restart_agent("m2");
    assert_eq!(world.converge(), "+pay@m2 +web@m2");
}

#[test]
fn a_paused_server_that_an_operator_took_out_of_service_stays_down() {
    for cause in [IdleCause::Suspended, IdleCause::UnitStopped] {
        let mut world = in_maintenance();
        report_status(&mut world, ServerStatus::Idle { pid: 0, cause });
        report_status(&mut world, ServerStatus::Stopping);
        let mut expired = world.reload();
        expired.restart_agent("m2");
        world.dead("pay", None);
        assert_eq!([world.converge(), expired.converge()], ["", ""], "{cause}");
    }

    let mut world = in_maintenance();
    world.set_wanted("pay", Wanted::Stopped);
    assert_eq!(world.converge(), "-pay");
    world.set_wanted("pay", Wanted::Running);
    assert_eq!(world.converge(), "");
}

#[test]
fn a_paused_server_stays_down_after_a_restore() {
    let mut world = in_maintenance();
    world.state = world.state.restored(UnixMillis(1)).expect("it is restored");
    world.restart_agent("m2");
    assert_eq!(world.converge(), "");
    world.assert_plan("paused: new switches");
}
