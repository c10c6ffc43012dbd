//! Tests that a set's first version rolls out like any other but cannot be rolled back.

use leaseward_state::ServerName;
use leaseward_state::command::Assign;
use leaseward_state::server::{Cause, ServerSpec};

use super::*;

const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

#[test]
fn first_version_drains_machines_one_at_a_time() {
    for drain in [DrainRule::First, DrainRule::Always] {
        let mut cluster = Cluster::first(&MACHINES, drain, RolloutRule::default());
        for machine in MACHINES {
            assert_eq!((cluster.step(0), cluster.step(0)), (machine.to_owned(), "wait".to_owned()), "{drain:?}");
            cluster.applied(&[machine], 1);
        }
        assert_eq!(cluster.step(0), "finish");
        cluster.publish();
        assert_eq!(cluster.step(0), if drain == DrainRule::First { "over" } else { "m1" });
    }
    assert_eq!(Cluster::first(&MACHINES, DrainRule::Never, RolloutRule::default()).step(0), "over");
}

#[test]
fn first_version_rejected_by_its_canary_halts_until_the_next() {
    let rule = RolloutRule { canaries: 1, roll_back: true, ..RolloutRule::default() };
    let mut cluster = Cluster::first(&MACHINES, DrainRule::Never, rule);
    assert_eq!(cluster.step(0), "m1");
    cluster.report("m1", 0, SyncState::Rejected { version: 1, why: "no".into() });
    assert_eq!(cluster.step(0), "halt: refused by 1 of its members: m1 (no)");
    let m2 = name("m2");
    let wanted = cluster.state.wanted_sets(&m2).map(|(_, wanted)| (wanted.live.is_some(), wanted.staged.is_some()));
    assert_eq!(wanted.collect::<Vec<_>>(), [(false, true)], "other members get the set but do not switch");
    cluster.publish();
    assert_eq!((cluster.step(0), cluster.step(0)), ("m1".into(), "wait".into()));
    cluster.applied(&["m1"], 2);
    assert_eq!(cluster.step(0), "m2 m3");
}

#[test]
fn waiting_server_skips_the_bake_unless_the_canary_is_lost() {
    let rule = RolloutRule { canaries: 1, bake_ms: 100, ..RolloutRule::default() };
    let mut cluster = Cluster::first(&MACHINES, DrainRule::Never, rule);
    let server = ServerName::new("pay").unwrap();
    let spec = Box::new(ServerSpec { needs_sets: vec!["app".into()], ..ServerSpec::new(["serve"]) });
    cluster.done(Command::PutServer { server: server.clone(), spec, if_version: None });
    let (machine, session, cause, term) = (name("m3"), cluster.sessions["m3"], Cause::Started, Term(1));
    cluster.done(Command::Assign(Assign { server, machine, session, after: None, fence: None, cause, term }));
    assert_eq!(cluster.step(0), "m1");
    cluster.applied(&["m1"], 1);
    cluster.lose("m1");
    assert_eq!(cluster.step(0), "wait");
    cluster.open("m1");
    assert_eq!(cluster.step(0), "m3");
    cluster.applied(&["m3"], 1);
    assert_eq!(cluster.step(0), "wait 100 ms");
}

#[test]
fn staged_first_version_waits_until_all_members_are_ready() {
    let rule = RolloutRule { staged: true, ..RolloutRule::default() };
    let mut cluster = Cluster::first(&MACHINES, DrainRule::Never, rule);
    for machine in MACHINES {
        assert_eq!(cluster.step(0), "wait");
        cluster.report(machine, 0, SyncState::OnDisk { version: 1 });
    }
    assert_eq!(cluster.step(0), "m1 m2 m3");
}
