//! After power loss at any instant, acknowledged writes are on disk and the store opens.
//!
//! A voter writes to its own file system on a loop device. At a random instant the test stops it and copies the device.
//! The copy is what a reboot would find: the page cache is lost.
//!
//! Long run: `LEASEWARD_POWER_CUTS=50 cargo xtask test --profile slow power_cut:: --no-capture`. Set
//! `LEASEWARD_SEED` to repeat a run. The seed chooses the instant; the kernel decides what has been written by then.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward::client::Client;
use leaseward::{Error, LeaseName};
use leaseward_state::command::Acquire;
use leaseward_state::{Command, FencingToken, Reply};
use leaseward_test_support::{left_out, system_command};
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually, is_root};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

/// Cuts in the ordinary run.
const CUTS: u64 = 2;

/// Acknowledged writes between two cuts, at least.
const PROGRESS: usize = 200;

/// Clients that write at the same time, so that entries carry several commands.
const WRITERS: u64 = 8;

/// Longer than the test, because nothing renews the sessions.
const TTL_MS: u64 = 6 * 60 * 60 * 1000;

/// Bytes of the device: the log's segments, and the space that they leave.
const DEVICE_BYTES: u64 = 512 << 20;

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().map_or(default, |text| text.parse().expect("a number"))
}

fn must(program: &str, arguments: &[&str]) {
    let output = system_command(program).args(arguments).output().expect("it starts");
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A file system in a file, mounted.
struct Disk {
    image: PathBuf,
    at: PathBuf,
}

impl Disk {
    fn new(dir: &Path) -> Self {
        let disk = Self { image: dir.join("0.img"), at: dir.join("disk") };
        fs::create_dir(&disk.at).expect("a directory");
        File::create(&disk.image).and_then(|file| file.set_len(DEVICE_BYTES)).expect("an image");
        must("mkfs.ext4", &["-q", "-F", &disk.image.to_string_lossy()]);
        disk.mount();
        disk
    }

    fn mount(&self) {
        must("mount", &["-o", "loop", &self.image.to_string_lossy(), &self.at.to_string_lossy()]);
    }

    fn unmount(&self) {
        must("umount", &[&*self.at.to_string_lossy()]);
    }

    /// Copies what the device has at this moment.
    fn copy(&self, to: &Path) {
        must("cp", &["--sparse=always", &self.image.to_string_lossy(), &to.to_string_lossy()]);
    }

    /// Continues with a copy of the image, as after a boot.
    fn boot_from(&mut self, image: PathBuf) {
        self.unmount();
        fs::remove_file(&self.image).expect("the old image is removed");
        self.image = image;
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // However the test ended. The loop device goes with the mount.
        Program::new("umount").arg("-l").arg(&self.at).output().ok();
    }
}

/// The writes acknowledged so far.
#[derive(Clone, Default)]
struct Acknowledged {
    tokens: Arc<Mutex<BTreeMap<String, FencingToken>>>,
    stop: Arc<AtomicBool>,
    /// Locked to pause the writers. A check lists every lease, so writes during it would grow the state exponentially.
    pause: Arc<tokio::sync::RwLock<()>>,
}

impl Acknowledged {
    fn count(&self) -> usize {
        self.tokens.lock().expect("no holder of this lock panics").len()
    }

    fn now(&self) -> BTreeMap<String, FencingToken> {
        self.tokens.lock().expect("no holder of this lock panics").clone()
    }
}

/// Acquires one lease after another, and records which were granted.
async fn writer(client: Client, writer_id: u64, acknowledged: Acknowledged) {
    let open = Command::OpenSession { name: "power".into(), ttl_ms: TTL_MS };
    let session = loop {
        match client.write_within(open.clone(), WAIT_MAX / 6).await {
            Ok(committed) => match committed.reply {
                Reply::Session(session) => break session,
                other => panic!("unexpected response: {other:?}"),
            },
            Err(Error::Unknown | Error::Unavailable(_)) => {}
            Err(error) => panic!("unexpected refusal: {error}"),
        }
    };
    for i in 0_u64.. {
        drop(acknowledged.pause.read().await);
        if acknowledged.stop.load(Ordering::Relaxed) {
            return;
        }
        let lease = LeaseName::new(format!("power/{writer_id}/{i}")).expect("a name");
        let name = lease.to_string();
        let (holder, meta) = (writer_id.to_string(), BTreeMap::new());
        let acquire = Acquire { lease, session, holder, wait: false, priority: 0, lock_delay_ms: 0, meta };
        match client.write_within(Command::Acquire(acquire), WAIT_MAX / 6).await {
            Ok(committed) => match committed.reply {
                Reply::Granted { grant, .. } => {
                    acknowledged.tokens.lock().expect("no holder of this lock panics").insert(name, grant.token);
                }
                other => panic!("unexpected response: {other:?}"),
            },
            // The outcome is unknown: it may have been granted.
            Err(Error::Unknown | Error::Unavailable(_)) => {}
            Err(error) => panic!("unexpected refusal: {error}"),
        }
    }
}

/// Returns the versions that were acknowledged, each with the content of its file.
fn publish(lab: &Lab, versions: &mut BTreeMap<u64, String>) {
    let dir = lab.dir().join("published");
    fs::create_dir_all(&dir).expect("a directory");
    // Larger than a log entry, and different each time, so its content travels out of band.
    let mut random = SmallRng::seed_from_u64(versions.len() as u64);
    let text: String = (0..400_000).map(|_| char::from(random.random_range(b' '..b'~'))).collect();
    fs::write(dir.join("file"), &text).expect("written");
    let printed =
        lab.works(&["config", "publish", "power", "--no-wait", "-o", "json", "--from", &dir.to_string_lossy()]);
    let version: Value = serde_json::from_str(&printed).expect("it prints JSON");
    versions.insert(version["version"].as_u64().expect("a number"), text);
}

async fn check(lab: &Lab, acknowledged: &BTreeMap<String, FencingToken>, versions: &BTreeMap<u64, String>) {
    let read = async |lab: &Lab| lab.list_at(0, "/v1/leases?consistency=linearizable").await;
    let leases = lab.until_some("the voter reads", read).await;
    let text = |lease: &Value, key: &str| lease[key].as_str().expect("a text").to_owned();
    let found: BTreeMap<String, String> =
        leases.iter().map(|lease| (text(lease, "name"), text(lease, "token"))).collect();
    let lost = |(name, token): &(&String, &FencingToken)| found.get(*name) != Some(&token.to_string());
    let lost: Vec<_> = acknowledged.iter().filter(lost).collect();
    assert!(lost.is_empty(), "{} of {} acknowledged writes are lost: {lost:?}", lost.len(), acknowledged.len());
    let (newest, text) = versions.last_key_value().expect("something was published");
    let to = lab.dir().join("pulled");
    let _ = fs::remove_dir_all(&to);
    lab.works(&["config", "pull", "power", "--version", &newest.to_string(), "--to", &to.to_string_lossy()]);
    assert_eq!(&fs::read_to_string(to.join("file")).expect("pulled"), text, "version {newest} was acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_loses_no_acknowledged_write() {
    if !is_root() {
        return left_out!("a file system of its own needs root");
    }
    let (cuts, seed) = (env_number("LEASEWARD_POWER_CUTS", CUTS), env_number("LEASEWARD_SEED", 4_711));
    println!("power cuts: seed {seed}, {cuts} cuts; LEASEWARD_POWER_CUTS=50 for the slow run");
    let mut random = SmallRng::seed_from_u64(seed);
    // In memory if possible, because the copy must be quick.
    let shm = Path::new("/dev/shm");
    let dir = if shm.is_dir() { tempfile::tempdir_in(shm) } else { tempfile::tempdir() }.expect("a directory");
    let mut disk = Disk::new(dir.path());
    let plan = Plan { voters: 1, log: "warn", last_voter_data: Some(disk.at.join("n1")), ..Plan::default() };
    let mut lab = Lab::start(plan).await;
    let recorded = Acknowledged::default();
    let writers: Vec<_> =
        (0..WRITERS).map(|writer_id| tokio::spawn(writer(lab.client(), writer_id, recorded.clone()))).collect();
    let mut versions = BTreeMap::new();
    for cut in 1..=cuts {
        publish(&lab, &mut versions);
        let before = recorded.count();
        eventually("enough is acknowledged", || std::future::ready(recorded.count() >= before + PROGRESS)).await;
        // This waits for no condition: the time of the power failure is part of the fault.
        sleep(Duration::from_micros(random.random_range(0..300_000))).await;
        let acknowledged = recorded.now();
        lab.signal_voter(0, Signal::STOP);
        let image = dir.path().join(format!("{cut}.img"));
        disk.copy(&image);
        lab.kill_voter(0);
        disk.boot_from(image);
        let _paused = recorded.pause.write().await;
        lab.start_voter(0);
        check(&lab, &acknowledged, &versions).await;
        println!("cut {cut}: {} acknowledged writes, 0 lost", acknowledged.len());
    }
    recorded.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.expect("the writer ends");
    }
    lab.kill_voter(0);
    disk.unmount();
}
