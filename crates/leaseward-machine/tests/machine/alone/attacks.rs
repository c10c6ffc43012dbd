//! Tests that no server process runs after its deadline, whichever processes are killed or stopped.
//!
//! Each case starts servers that resist termination, attacks the agent, shim and init, and reads from the servers'
//! timestamps when they last ran. Without root, cases that need it are skipped with a message. As root, every case
//! runs, also as an unprivileged user.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_machine::doctor::attack::{Arena, Cell, Fault, MATRIX, PACKETS, PACKETS_UNFENCED, verdict};
use leaseward_state::server::FenceLevel;
use leaseward_test_support::left_out;
use rustix::process::Signal;

use crate::support::{Fixture, NOBODY, WAIT_MAX, is_root, open, signal, wait_for_exit};

/// Selects a shim that has no kernel timer, and relies on its own loop.
const MUTANT: &str = "--mutant-without-kernel-timer";

/// Returns the number of servers per attack. `.ci/slow` sets the variable.
fn trials_per_attack() -> usize {
    if std::env::var_os("LEASEWARD_SLOW").is_some() { 20 } else { 4 }
}

fn matrix(level: &str, user: Option<u32>, epsilon_max: Duration) {
    let fixture = Fixture::new(user);
    let arena = Arena::new(fixture.lab(), fixture.path().to_owned(), user).unwrap();
    let mut worst = f64::MIN;
    for attack in &MATRIX {
        let trials = match arena.cell(attack, trials_per_attack(), &AtomicBool::new(false)) {
            Ok(trials) => trials,
            Err(Fault::LeftOut(reason)) => {
                left_out!("{level}, {}: {reason}", attack.name);
                continue;
            }
            Err(fault) => panic!("{level}, {}: {fault}", attack.name),
        };
        assert!(trials.iter().all(|trial| trial.real_time == (level == "F2")), "real-time class of the shim");
        let cell = Cell::of(attack.name, &trials);
        println!("{level}: {cell:?}");
        assert_eq!(cell.survivors, 0, "{level}: {cell:?}");
        worst = worst.max(cell.epsilon_max_ms);
    }
    println!("{level}: worst epsilon {worst:.2} ms of {} ms allowed", epsilon_max.as_millis());
    assert!(worst <= epsilon_max.as_secs_f64() * 1e3, "{level}: an instruction ran {worst} ms after its deadline");
    assert_eq!(std::fs::read_dir(fixture.path()).unwrap().count(), 1, "only the lab binary remains");
}

#[test]
fn as_root_processes_die_within_100_ms_of_the_deadline() {
    if !is_root() {
        left_out!("level F2 needs root");
        return;
    }
    matrix("F2", None, Duration::from_millis(100));
}

#[test]
fn unprivileged_processes_die_within_2_s_of_the_deadline() {
    let user = is_root().then_some(NOBODY);
    let level = Fixture::new(user).spawn_lab(&["level"]).line();
    if level == "F0" {
        left_out!("level F1 needs user namespaces for ordinary users; this machine grants none");
        return;
    }
    matrix("F1", user, Duration::from_secs(2));
}

#[test]
fn shim_without_the_kernels_timer_lets_its_server_survive() {
    if !cfg!(debug_assertions) {
        left_out!("the mutant exists in debug builds only");
        return;
    }
    // The same attacks as above must detect it: a stopped shim enforces nothing.
    let fixture = Fixture::new(None);
    let mut lab_process =
        fixture.spawn_lab(&["attack", "agent", fixture.path().to_str().unwrap(), "1", "400", "1000", "full", MUTANT]);
    lab_process.wait_until_ready();
    fixture.stamps_of_all(0);
    signal(lab_process.pid(), Signal::STOP);
    let status = fixture.shim_status("pay-0");
    let process = open(status.init);
    signal(status.shim, Signal::STOP);
    let after = status.deadline.saturating_since(BootInstant::now()) + Duration::from_millis(200);
    assert_eq!(wait_for_exit(&process, after), None, "the mutant's server still ended at its deadline");
    assert!(fixture.survivors(0) >= 3);
    // Once it is continued, its own loop ends it.
    signal(status.shim, Signal::CONT);
    wait_for_exit(&process, WAIT_MAX).expect("the mutant's own guard");
    assert_eq!(fixture.survivors(0), 0);
    lab_process.kill();

    // The attack matrix detects it too, and leaves no process behind.
    let fixture = Fixture::new(None);
    let arena = Arena::new(fixture.lab(), fixture.path().to_owned(), None).unwrap().with_shim_argument(MUTANT);
    let attack = MATRIX.iter().find(|attack| attack.name == "agent stopped, shim stopped").unwrap();
    let cell = Cell::of(attack.name, &arena.cell(attack, 1, &AtomicBool::new(false)).unwrap());
    assert!(cell.survivors >= 3, "{cell:?}");
    assert_eq!(verdict(FenceLevel::F2, &[cell]).level, FenceLevel::F0);
    let exe = |pid: &str| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == fixture.lab());
    let running =
        std::fs::read_dir("/proc").unwrap().flatten().filter(|entry| exe(&entry.file_name().to_string_lossy()));
    assert_eq!(running.count(), 0, "a process is still running");
}

/// The number of addresses, times the three paths through each: outbound, inbound, and responses to probes.
const PACKET_PATHS: usize = 2 * 3;

#[test]
fn no_packet_of_a_fenced_address_crosses_after_its_deadline() {
    let fixture = Fixture::new(None);
    let arena = Arena::new(fixture.lab(), fixture.path().to_owned(), None).unwrap();
    let attack = |attack, trials| arena.cell(attack, trials, &AtomicBool::new(false));
    let trials = match attack(&PACKETS, trials_per_attack()) {
        Ok(trials) => trials,
        Err(Fault::LeftOut(reason)) => {
            left_out!("level F3: {reason}");
            assert!(!is_root() || reason.contains("nft") || reason.contains("ip"), "{reason}");
            return;
        }
        Err(fault) => panic!("{fault}"),
    };
    let cell = Cell::of(PACKETS.name, &trials);
    println!("F3: {cell:?}");
    let measured = verdict(FenceLevel::F2, &[]).with_packets(Ok(&cell));
    assert_eq!((cell.survivors, measured.level), (0, FenceLevel::F3), "{cell:?} {measured:?}");

    // The same attack must detect a missing fence.
    let cell = Cell::of(PACKETS.name, &attack(&PACKETS_UNFENCED, 1).unwrap());
    assert_eq!(cell.survivors, PACKET_PATHS, "{cell:?}");
    assert_eq!(verdict(FenceLevel::F2, &[]).with_packets(Ok(&cell)).level, FenceLevel::F2);
}
