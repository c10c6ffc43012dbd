//! What outlives its processes moves only on a proof, and a machine that cannot end a server is reset.

use leaseward_state::command::ServerReport;
use leaseward_state::machine::{MachineCommand, ResetObstacle, ResetStep};
use leaseward_state::policy::Pause;
use leaseward_state::server::{
    FenceLevel, FenceProof, Hook, HookStep, Mount, OcfResource, ServerKind, ServerSpec, ServerStatus, StuckStep,
    stuck_instance,
};
use leaseward_state::{Command, Reply, Term};

use crate::world::{World, machine, machines, ms, server};

const DAY_MS: u64 = 86_400_000;

fn mount(spec: &mut ServerSpec, device: &str, fs_type: &str) {
    spec.mounts = vec![Mount { device: device.into(), at: "/db".into(), fs_type: fs_type.into(), options: vec![] }];
}

fn guest(spec: &mut ServerSpec) {
    let (agent, params) = ("heartbeat:VirtualDomain".into(), [].into());
    let resource = OcfResource { agent, params, monitor_interval_ms: 1_000, monitor_timeout_ms: 1_000 };
    spec.command.clear();
    spec.kind = ServerKind::Ocf(resource);
}

fn hook(spec: &mut ServerSpec, step: HookStep) {
    spec.hooks.insert(step, Hook::new(vec!["/hook".into()], 1_000));
}

/// Returns a world in which `db` runs on `m1`, with a `grace` of 30 s.
fn running(watchdog_ms: Option<u64>, change: impl FnOnce(&mut ServerSpec)) -> World {
    let mut world = World::default();
    let fence = if watchdog_ms.is_some() { FenceLevel::F4 } else { FenceLevel::F2 };
    for name in ["m1", "m2"] {
        world.machine_with(name, |profile| (profile.fence, profile.watchdog_ms) = (fence, watchdog_ms));
    }
    world.server("db", |spec| {
        (spec.candidates, spec.grace_ms) = (machines(&["m1", "m2"]), Some(30_000));
        change(spec);
    });
    wait(&mut world, DAY_MS);
    world.ready("db");
    assert_eq!(world.machine_of("db").as_deref(), Some("m1"));
    world
}

/// Lets time pass under a leader that carries out its plans. The agents never report on disks, so those waits time out.
pub(crate) fn wait(world: &mut World, millis: u64) {
    world.apply_plan();
    world.now += ms(millis);
    for _ in 0..3 {
        world.clock(60_000);
        world.apply_plan();
    }
}

fn prove(world: &mut World, proof: FenceProof) -> Reply {
    let token = world.state.server(&server("db")).and_then(|it| it.last_token).expect("it has run");
    world.apply(Command::ProveDead { server: server("db"), token, proof, term: Term(1) })
}

fn report_stuck(world: &mut World, step: StuckStep) {
    let status = ServerStatus::Stuck { step, why: "process 7 survives".into() };
    world.report("db", |_| ServerReport::Status { status, restarts: 0 });
}

fn reset(world: &mut World, step: ResetStep) -> bool {
    world.apply(MachineCommand::Reset { machine: machine("m1"), step, term: Term(1) }.into()) == Reply::Done
}

fn begin_hook(world: &mut World) -> bool {
    let seen = world.state.revision();
    world.apply(MachineCommand::BeginFence { machine: machine("m1"), seen, timeout_ms: 1, term: Term(1) }.into())
        == Reply::Done
}

#[test]
fn no_grace_period_moves_a_disk_a_guest_a_container_or_a_guarded_server() {
    let specs: [fn(&mut ServerSpec); 4] = [
        |spec| mount(spec, "/dev/db", "ext4"),
        guest,
        |spec| spec.command = vec!["docker".into(), "run".into()],
        |spec| hook(spec, HookStep::Fence),
    ];
    for spec in specs {
        let mut world = running(None, spec);
        world.close("m1");
        wait(&mut world, DAY_MS);
        assert_eq!(world.plan_text(), "db waits: waiting for proof that its instance on m1 is dead\n");
        assert!(matches!(prove(&mut world, FenceProof::Grace(30_000)), Reply::Refused(_)));

        world.confirm_dead("m1");
        wait(&mut world, 0);
        assert_eq!(world.machine_of("db").as_deref(), Some("m2"));
    }
}

#[test]
fn watchdog_time_counts_only_while_the_machine_is_away_and_starts_over() {
    let mut world = running(Some(60_000), guest);
    world.close("m1");
    wait(&mut world, 60_000);
    world.open_machine("m1", false);
    wait(&mut world, DAY_MS);
    assert!(matches!(prove(&mut world, FenceProof::Grace(61_000)), Reply::Refused(_)));

    world.close("m1");
    wait(&mut world, 60_999);
    assert_eq!(world.machine_of("db"), None);
    wait(&mut world, 1);
    assert_eq!(world.machine_of("db").as_deref(), Some("m2"));
}

#[test]
fn network_mount_keeps_its_grace_period_unless_its_machine_is_connected() {
    for (returns, expected) in [(false, Some("m2")), (true, None)] {
        let mut world = running(None, |spec| mount(spec, "nas:/db", "nfs4"));
        world.close("m1");
        if returns {
            world.open_machine("m1", false);
        }
        wait(&mut world, 30_000);
        assert_eq!(world.machine_of("db").as_deref(), expected);
    }
}

#[test]
fn new_spec_does_not_excuse_the_lost_instance_of_the_old_one() {
    let mut world = running(None, guest);
    world.close("m1");
    world.server("db", |_| {});
    wait(&mut world, DAY_MS);
    assert_eq!(world.machine_of("db"), None);

    // The next instance has only processes.
    world.confirm_dead("m1");
    wait(&mut world, 0);
    world.restart_agent("m1");
    world.close("m2");
    wait(&mut world, 100);
    assert_eq!(world.machine_of("db").as_deref(), Some("m1"));
}

#[test]
fn new_hooks_succeed_only_with_0_and_stored_ones_keep_their_codes() {
    let codes = |world: &World, step: HookStep| {
        let hook = &world.state.server(&server("db")).expect("it exists").spec.hooks[&step];
        hook.success_codes.clone().unwrap_or_else(|| step.unlisted_success_codes().to_vec())
    };
    let mut world = World::at_level(30);
    let steps = [HookStep::PreStart, HookStep::Fence, HookStep::PostStop];
    world.server("db", |spec| steps[..2].iter().for_each(|step| hook(spec, *step)));
    world.finish_upgrade();
    world.server("db", |spec| steps.iter().for_each(|step| hook(spec, *step)));
    assert_eq!(steps.map(|step| codes(&world, step)), [vec![0, 4], vec![0], vec![0]]);
}

#[test]
fn reset_drains_then_lets_the_hook_run_and_keeps_a_fenced_machine_drained() {
    let mut world = running(None, |spec| hook(spec, HookStep::Fence));
    world.cordon("m1", "by an operator");
    let cordon = |world: &World| world.state.machine(&machine("m1")).and_then(|it| it.cordoned.clone());
    let before = cordon(&world);
    report_stuck(&mut world, StuckStep::Kill);

    assert!(!reset(&mut world, ResetStep::Fence) && reset(&mut world, ResetStep::HandOver));
    assert!(cordon(&world).is_some_and(|it| it.drains) && !begin_hook(&mut world));
    assert!(reset(&mut world, ResetStep::Fence));
    world.open_machine("m1", false);
    assert!(begin_hook(&mut world), "the agent's return does not spare the machine");

    let mut recovered = world.reload();
    recovered.dead("db", None);
    assert!(!begin_hook(&mut recovered) && reset(&mut recovered, ResetStep::End));
    assert_eq!(cordon(&recovered), before);

    assert_eq!(prove(&mut world, FenceProof::Hook("n2".into())), Reply::Done);
    wait(&mut world, 0);
    assert_eq!(world.machine_of("db").as_deref(), Some("m2"));
    assert!(!reset(&mut world, ResetStep::End), "the hook may only have cut off the disks");
}

#[test]
fn no_reset_for_a_busy_mount_without_means_or_during_a_pause() {
    let mut busy = running(Some(1_000), |_| {});
    report_stuck(&mut busy, StuckStep::Hook(HookStep::Unmount));
    assert!(!reset(&mut busy, ResetStep::HandOver));

    let mut bare = running(None, |_| {});
    report_stuck(&mut bare, StuckStep::DeadStorage);
    assert_eq!(bare.state.reset_obstacle(&server("db")), Some(ResetObstacle::NoMeans));
    assert!(!reset(&mut bare, ResetStep::HandOver));

    let mut paused = running(Some(1_000), |_| {});
    report_stuck(&mut paused, StuckStep::DeadStorage);
    assert!(reset(&mut paused, ResetStep::HandOver));
    paused.pause("db", Some(Pause { why: "repair".into(), until: None }));
    assert!(!reset(&mut paused, ResetStep::Fence) && reset(&mut paused, ResetStep::End));
}

#[test]
fn returned_machine_reports_what_it_cannot_release() {
    let mut world = running(Some(1_000), guest);
    world.close("m1");
    world.open_machine("m1", false);
    report_stuck(&mut world, StuckStep::Kill);
    assert_eq!(
        stuck_instance(&world.state, &server("db")).map(|it| it.why.to_string()).as_deref(),
        Some("process 7 survives")
    );
    assert!(reset(&mut world, ResetStep::HandOver));

    report_stuck(&mut world, StuckStep::Hook(HookStep::Unmount));
    assert!(!reset(&mut world, ResetStep::Fence), "the mount is now only busy");
}
