//! Tests removing a config set: members are notified, so that they stop repairing its files, and its version
//! numbers are not reused.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use leaseward_state::command::{OpenMachine, PublishSet};
use leaseward_state::config::Digest;
use leaseward_state::limits::REMOVED_SETS_MAX;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, MachineName, Reply, Revision, SetName, State, Term, UnixMillis};

fn apply(state: &mut State, command: Command) -> Revision {
    let (revision, request) = (state.revision().next(), command.into());
    let entry = Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request };
    let reply = state.apply(&entry).reply;
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    state.check_invariants().unwrap();
    revision
}

#[test]
fn removal_notifies_members() {
    let mut state = State::default();
    let (machine, set) = (MachineName::new("m1").unwrap(), SetName::new("app").unwrap());
    let incarnation = Incarnation { boot_id: "b".into(), instance: 1 };
    let profile = MachineProfile::default();
    let open = OpenMachine { machine: machine.clone(), incarnation, profile, swept: true, ttl_ms: 2_000 };
    apply(&mut state, Command::OpenMachine(open));
    let part =
        PublishSet { set: set.clone(), parent: None, manifest: Digest([1; 32]), files: 1, bytes: 1, delta: None };
    apply(&mut state, Command::Publish { sets: vec![part], author: "ann".into(), message: String::new() });
    let removed = apply(&mut state, Command::RemoveSet { set });
    let orders_revision = state.machine(&machine).unwrap().orders_revision;
    assert_eq!(orders_revision, removed);
}

/// Publishes a version of a set, and returns its number.
fn publish(state: &mut State, name: &str) -> u64 {
    let set = SetName::new(name).unwrap();
    let part =
        PublishSet { set: set.clone(), parent: None, manifest: Digest([1; 32]), files: 1, bytes: 1, delta: None };
    apply(state, Command::Publish { sets: vec![part], author: "ann".into(), message: String::new() });
    state.set(&set).unwrap().head
}

fn remove(state: &mut State, name: &str) {
    apply(state, Command::RemoveSet { set: SetName::new(name).unwrap() });
}

#[test]
fn recreated_set_does_not_reuse_version_numbers() {
    let mut state = State::default();
    assert_eq!([publish(&mut state, "app"), publish(&mut state, "app")], [1, 2]);
    remove(&mut state, "app");
    let mut state = State::restore(state.records()).unwrap();
    assert_eq!([publish(&mut state, "other"), publish(&mut state, "app")], [1, 3]);
}

#[test]
fn oldest_removed_set_record_is_evicted() {
    let mut state = State::default();
    for i in (0..=REMOVED_SETS_MAX).rev() {
        publish(&mut state, &format!("s{i}"));
        remove(&mut state, &format!("s{i}"));
    }
    let firsts = [REMOVED_SETS_MAX, REMOVED_SETS_MAX - 1, 0].map(|i| publish(&mut state, &format!("s{i}")));
    assert_eq!(firsts, [1, 2, 2]);
}
