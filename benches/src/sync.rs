//! Compares config sync with rsync and, for small files, with etcd and confd. Three voting members run on separate
//! hosts, and one of them publishes.
//!
//! The tools take turns moving the same bytes between the same hosts. The result is verified after each step, and no
//! tool is charged for another's background work. Timing ends when every member has the version. Traffic comes from the
//! hosts' interface counters until shortly after the last byte, minus idle traffic; it includes replication to voters
//! and reports.
//!
//! Each member has a fresh disk. `LEASEWARD_DISK=shared` uses the machine's disk, where earlier deletions slow both
//! tools: ext4 without a journal scans recently freed inodes before it allocates one.
//!
//! rsync gets its most favourable setup: a daemon on each member, all three in parallel, with `-az`. Unlike Leaseward,
//! it does not sync files to disk unless `LEASEWARD_RSYNC=-az,--fsync` is set.
//!
//! `LEASEWARD_TRIALS` sets the number of trials, `LEASEWARD_FILES` and `LEASEWARD_MB` the size, `LEASEWARD_EDITS` the
//! edits (`one,dbswap`), and `LEASEWARD_MBIT` each host's send rate. Steps block their thread, so the run can be
//! interrupted only between them. Link latency is not covered.

mod confd;
mod etcd;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::{CLIENT, HOSTS, Hosts, Setup};
use leaseward_tests::{WAIT_MAX, binary};
use serde_json::{Map, Value, json};
use tokio::task::yield_now;
use tokio::time::Instant;

use self::etcd::{Etcd, Writer};
use self::workload::{EDITS, Site};
use crate::figures::percentile;
use crate::floor;

/// Where rsync's daemons listen.
const PORT: u16 = 8730;

/// The members' API port.
const API: u16 = 7420;

/// Where rsync's copies are, on the disk of each member.
const RSYNC_DIR: &str = "rsync";

/// The reports and the cleanup after a version is live have finished by then.
const SETTLE_TIME: Duration = Duration::from_millis(700);

/// The interval between checks whether a version is live everywhere. The checks compete with the sync for processors.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long idle network traffic is measured.
const IDLE: Duration = Duration::from_secs(5);

/// Edits that etcd takes part in: those of small files.
const ETCD_EDITS: [&str; 2] = ["one", "edit1"];

/// The cost of one transfer to the members: milliseconds, and bytes on the hosts' interfaces.
#[derive(Debug, Clone, Copy, Default)]
struct Cost {
    ms: f64,
    bytes: f64,
}

/// One change, transferred by both tools.
#[derive(Debug, Clone, Copy)]
struct Trial {
    ours: Cost,
    theirs: Cost,
    /// What the file systems alone take for it, in milliseconds.
    floor_ms: f64,
    /// The bytes on the interfaces if only the entropy of the new text were sent.
    floor_bytes: f64,
}

/// The hosts, each with an agent and an rsync daemon.
struct Comparison {
    hosts: Hosts,
    daemons: Vec<Child>,
    /// Bytes per second on the hosts' interfaces while idle.
    idle: f64,
}

impl Drop for Comparison {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            daemon.kill().ok();
            daemon.wait().ok();
        }
    }
}

fn number(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Returns the size of a member's sparse disk: enough for all that both tools keep of a tree of this many megabytes.
fn disk_bytes(mb: usize) -> u64 {
    (4 << 30) + ((mb as u64) << 20) * 24
}

/// Returns the publisher's host: one of the members, or with `LEASEWARD_FROM=client` the fourth host.
fn publisher() -> &'static str {
    if std::env::var("LEASEWARD_FROM").is_ok_and(|from| from == CLIENT) { CLIENT } else { HOSTS[0] }
}

pub(crate) fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).status().is_ok()
}

fn rsync_options() -> String {
    std::env::var("LEASEWARD_RSYNC").unwrap_or_else(|_| "-az".to_owned())
}

/// Publishes a series of edits to three members with both tools.
pub(crate) async fn sync() -> Value {
    let (trials, files, mb) =
        (number("LEASEWARD_TRIALS", 5), number("LEASEWARD_FILES", 2_000), number("LEASEWARD_MB", 50));
    let timing = Timing { profile: "default", ttl: "3s".to_owned() };
    let disk_bytes = (std::env::var("LEASEWARD_DISK").as_deref() != Ok("shared")).then(|| disk_bytes(mb));
    let setup = Setup { timing, disk_bytes, ..Setup::default() };
    let Some(hosts) = Hosts::set_up(setup).await else { return json!({ "left_out": "needs root" }) };
    if !is_installed("rsync") {
        return json!({ "left_out": "needs rsync" });
    }
    let mut comparison = Comparison { hosts, daemons: Vec::new(), idle: 0.0 };
    comparison.hosts.lead(0).await;
    comparison.start_daemons();
    let mbit = Some(number("LEASEWARD_MBIT", 0) as u32).filter(|mbit| *mbit > 0);
    for host in HOSTS.iter().chain([&CLIENT]) {
        comparison.hosts.network().set_rate(host, mbit.map(|mbit| mbit * 1_000));
    }
    comparison.idle = comparison.idle_bytes();
    let mut line = Map::new();
    line.insert("members".into(), json!(HOSTS.len()));
    line.insert("files".into(), json!(files));
    line.insert("mb".into(), json!(mb));
    line.insert("mbit".into(), json!(mbit));
    line.insert("rsync".into(), json!(rsync_options()));
    line.insert("idle_bytes_per_member_and_s".into(), json!((comparison.idle / HOSTS.len() as f64) as u64));

    // First a complete publish, with new content each time.
    let mut costs = Vec::new();
    let mut site = None;
    for trial in 0..trials.min(3) {
        let source = comparison.hosts.dir().join(format!("source-{trial}"));
        let generated = Site::make(&source, 1 + trial as u64, files, mb << 20);
        costs.push(comparison.both(&format!("first{trial}"), &source, &generated, trial));
        yield_now().await;
        site = Some((format!("first{trial}"), source, generated));
    }
    line.insert("first".into(), compared_with_floor(&costs));
    if let Some((set, source, mut site)) = site {
        let only = std::env::var("LEASEWARD_EDITS").ok();
        let is_selected = |edit: &str| only.as_ref().is_none_or(|only| only.split(',').any(|name| name == edit));
        for edit in EDITS.into_iter().filter(|edit| is_selected(edit)) {
            let mut costs = Vec::new();
            for trial in 0..trials {
                site.edit(edit);
                costs.push(comparison.both(&set, &source, &site, trial));
                yield_now().await;
            }
            let figures = compared_with_floor(&costs);
            eprintln!("{edit}: {figures}");
            line.insert(edit.into(), figures);
        }
    }
    line.insert("key".into(), comparison.key(trials.max(10)));
    for writer in [Writer::Watcher, Writer::Confd] {
        line.insert(writer.name().into(), comparison.compare_with_etcd(writer, trials, files, mb).await);
    }
    Value::Object(line)
}

impl Comparison {
    fn start_daemons(&mut self) {
        for (i, host) in HOSTS.iter().enumerate() {
            let dir = self.hosts.dir().join(host).join(RSYNC_DIR);
            fs::create_dir_all(&dir).expect("a directory");
            let config = self.hosts.dir().join(format!("rsync-{host}.conf"));
            let text = format!(
                "use chroot = no\nuid = root\ngid = root\npid file = {}\n[m]\npath = {}\nread only = no\n",
                config.with_extension("pid").display(),
                dir.display()
            );
            fs::write(&config, text).expect("written");
            let mut command = self.hosts.network().command(host, Path::new("rsync"));
            command.args(["--daemon", "--no-detach", "--address", &self.hosts.network().v4(1 + i as u8).to_string()]);
            command.arg(format!("--port={PORT}")).arg("--config").arg(config).stdout(Stdio::null());
            self.daemons.push(command.spawn().expect("rsync starts"));
        }
        std::thread::sleep(Duration::from_millis(300));
    }

    /// Transfers a change with both tools, alternating which goes first, and compares the results.
    fn both(&self, set: &str, source: &Path, site: &Site, trial: usize) -> Trial {
        let mark = format!("{set} {:?}\n", Instant::now());
        site.mark(&mark);
        let (ours, theirs) = if trial.is_multiple_of(2) {
            let ours = self.ours(set, source, &mark);
            (ours, self.theirs(set, source))
        } else {
            let theirs = self.theirs(set, source);
            (self.ours(set, source, &mark), theirs)
        };
        for host in HOSTS {
            for copy in [self.tree(host, set), self.hosts.dir().join(host).join(RSYNC_DIR).join(set)] {
                let same = Command::new("diff").arg("-r").args([source, &copy]).stdout(Stdio::null()).status();
                assert!(same.is_ok_and(|status| status.success()), "{} differs", copy.display());
                assert!(site.has_modes_of(&copy), "modes differ in {}", copy.display());
            }
        }
        // Delayed writeback must not count against the other tool.
        rustix::fs::sync();
        let floor = floor::change(source, site.written(), &self.disks()).expect("the disks work");
        let interfaces = 2 * HOSTS.iter().filter(|host| **host != publisher()).count();
        Trial {
            ours,
            theirs,
            floor_ms: floor.as_secs_f64() * 1e3,
            floor_bytes: interfaces as f64 * site.entropy_bytes(),
        }
    }

    fn disks(&self) -> [PathBuf; 3] {
        HOSTS.map(|host| self.hosts.dir().join(host))
    }

    /// Returns where a member has a set, as seen from here.
    fn tree(&self, host: &str, set: &str) -> PathBuf {
        self.hosts.dir().join(host).join("sets").join(set)
    }

    fn ours(&self, set: &str, source: &Path, mark: &str) -> Cost {
        self.until_live(set, mark, || {
            let api = self.hosts.network().v4(1);
            let mut command = self.hosts.network().command(publisher(), &binary());
            command.env("XDG_CACHE_HOME", self.hosts.dir().join("cache"));
            command
                .env("LEASEWARD_ADDR", format!("{api}:{API}"))
                .args(["config", "publish", set, "--no-wait", "--from"])
                .arg(source);
            let output = command.output().expect("the binary starts");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        })
    }

    /// Publishes, and waits until every member shows it.
    fn until_live(&self, set: &str, mark: &str, publish: impl FnOnce()) -> Cost {
        let before = self.bytes();
        let began = Instant::now();
        publish();
        let marks: Vec<PathBuf> = HOSTS.iter().map(|host| self.tree(host, set).join("VERSION")).collect();
        while !marks.iter().all(|path| fs::read_to_string(path).is_ok_and(|found| found == mark)) {
            assert!(began.elapsed() < WAIT_MAX, "{set} does not arrive");
            std::thread::sleep(POLL_INTERVAL);
        }
        self.cost(began, before)
    }

    /// Ends a measurement, given the time and the byte count at its start.
    fn cost(&self, began: Instant, before: f64) -> Cost {
        let ms = began.elapsed().as_secs_f64() * 1e3;
        std::thread::sleep(SETTLE_TIME);
        rustix::fs::sync();
        let bytes = self.bytes() - before - self.idle * began.elapsed().as_secs_f64();
        Cost { ms, bytes: bytes.max(0.0) }
    }

    fn idle_bytes(&self) -> f64 {
        let (before, began) = (self.bytes(), Instant::now());
        std::thread::sleep(IDLE);
        (self.bytes() - before) / began.elapsed().as_secs_f64()
    }

    fn theirs(&self, set: &str, source: &Path) -> Cost {
        let options = rsync_options();
        let before = self.bytes();
        let began = Instant::now();
        let mut running: Vec<Child> = (0..HOSTS.len())
            .map(|i| {
                let to = format!("rsync://{}:{PORT}/m/{set}/", self.hosts.network().v4(1 + i as u8));
                let mut command = self.hosts.network().command(publisher(), Path::new("rsync"));
                command.args(options.split(',')).args(["--delete", &format!("{}/", source.display()), &to]);
                command.spawn().expect("it starts")
            })
            .collect();
        for rsync in &mut running {
            assert!(rsync.wait().is_ok_and(|status| status.success()), "rsync fails");
        }
        self.cost(began, before)
    }

    /// Publishes small edits alternately with Leaseward and etcd. The etcd nodes run only during this call.
    async fn compare_with_etcd(&mut self, writer: Writer, trials: usize, files: usize, mb: usize) -> Value {
        if let Some(program) = writer.missing_program() {
            return json!({ "left_out": format!("needs {program}") });
        }
        let set = writer.name();
        let source = self.hosts.dir().join(format!("source-{set}"));
        // Something that no voter has yet.
        let mut site = Site::make(&source, 77 + writer as u64, files, mb << 20);
        site.mark("");
        let mut etcd = Etcd::start(&self.hosts, writer, &source);
        self.idle = self.idle_bytes();
        let mut figures = Map::new();
        for edit in ["first"].into_iter().chain(ETCD_EDITS) {
            let (mut costs, mut refused) = (Vec::new(), 0);
            for trial in 0..if edit == "first" { 1 } else { trials } {
                if edit != "first" {
                    site.edit(edit);
                }
                let mark = format!("{edit} {trial} {:?}\n", Instant::now());
                site.mark(&mark);
                let ours = self.ours(set, &source, &mark);
                rustix::fs::sync();
                let before = self.bytes();
                let (began, left_out) = etcd.publish(&self.hosts, publisher(), &source, &mark);
                refused = left_out;
                costs.push((ours, self.cost(began, before)));
                yield_now().await;
            }
            let mut line = compared(&costs);
            if let Some(line) = line.as_object_mut() {
                for name in ["ms", "bytes_per_member"] {
                    if let Some(figure) = line.remove(&format!("rsync_{name}")) {
                        line.insert(format!("etcd_{name}"), figure);
                    }
                }
                line.insert("files_that_etcd_refuses".into(), json!(refused));
            }
            eprintln!("beside {set}, {edit}: {line}");
            figures.insert(edit.into(), line);
        }
        Value::Object(figures)
    }

    /// Returns the bytes that all interfaces have sent and received so far. Each byte counts twice.
    fn bytes(&self) -> f64 {
        let host_bytes = |host: &&str| {
            let (received, sent) = self.hosts.network().traffic(host);
            (received + sent) as f64
        };
        HOSTS.iter().chain([&CLIENT]).map(host_bytes).sum()
    }

    /// Repeatedly publishes a set of one small file, from a running client and from the CLI, alternating with the
    /// minimum that the disks and links need for it.
    fn key(&self, trials: usize) -> Value {
        let (source, network) = (self.hosts.dir().join("key"), self.hosts.network());
        fs::create_dir_all(&source).expect("a directory");
        let disks = self.disks();
        let link = floor::echo(network, publisher(), (HOSTS[1], network.v4(2))).expect("the hosts are connected");
        let put = self.client("key");
        let [mut took, mut bytes, mut commands, mut floor, mut floor_after_idle] = [const { Vec::new() }; 5];
        for trial in 0..trials {
            let mark = format!("{trial:0200}");
            let cost = self.until_live("key", &mark, || put.send(mark.clone()).expect("the client runs"));
            let mark = format!("{trial:0>200}", trial = format!("c{trial}"));
            fs::write(source.join("VERSION"), &mark).expect("written");
            let command = self.ours("key", &source, &mark);
            if trial > 0 {
                took.push(cost.ms);
                bytes.push(cost.bytes / HOSTS.len() as f64);
                commands.push(command.ms);
            }
            // Processors and disks are slower after idling, as they do before each key.
            for (number, figures, rest) in
                [(2 * trial, &mut floor, Duration::ZERO), (2 * trial + 1, &mut floor_after_idle, SETTLE_TIME)]
            {
                let minimum = floor::version(&disks, &link, number as u64, rest).expect("the disks work");
                figures.push(minimum.as_secs_f64() * 1e3);
            }
        }
        let (p50, floor) = (percentile(&took, 0.5), percentile(&floor, 0.5));
        json!({ "p50_ms": round(p50), "p99_ms": round(percentile(&took, 0.99)), "floor_p50_ms": round(floor),
            "floor_ratio": ratio(p50, floor), "rested_floor_ratio": round(p50 / percentile(&floor_after_idle, 0.5).max(1e-9)),
            "command_p50_ms": round(percentile(&commands, 0.5)),
            "bytes_per_member": percentile(&bytes, 0.5) as u64 })
    }

    /// Returns a channel for new contents of a set's one file. A client on the publisher's host publishes them over a
    /// persistent connection.
    fn client(&self, set: &str) -> mpsc::Sender<String> {
        let (send, texts) = mpsc::channel::<String>();
        let url = format!("http://{}:{API}/v1/configs/{set}/changes", self.hosts.network().v4(1));
        self.hosts.network().spawn(publisher(), move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let http = reqwest::Client::builder().no_proxy().build().expect("a plain client");
            for text in texts {
                let body = json!({ "changes": [{ "path": "VERSION", "content": text }] });
                let response = runtime.block_on(http.post(&url).json(&body).send()).expect("a response");
                assert!(response.status().is_success(), "{}", response.status());
            }
        });
        send
    }
}

fn round(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}

/// Returns a ratio with enough digits to show a small one.
fn ratio(ours: f64, theirs: f64) -> f64 {
    (ours / theirs.max(1e-9) * 10_000.0).ceil() / 10_000.0
}

/// As [`compared`], with the floors as shares of their time and their bytes.
fn compared_with_floor(trials: &[Trial]) -> Value {
    let median = |metric: fn(&Trial) -> f64| percentile(&trials.iter().map(metric).collect::<Vec<_>>(), 0.5);
    let (floor, theirs) = (median(|trial| trial.floor_ms), median(|trial| trial.theirs.ms));
    let mut line = compared(&trials.iter().map(|trial| (trial.ours, trial.theirs)).collect::<Vec<_>>());
    line["floor_ms"] = json!(round(floor));
    line["floor_wall_ratio"] = json!(round(floor / theirs.max(1e-9)));
    line["floor_bytes_ratio"] = json!(round(median(|trial| trial.floor_bytes / trial.theirs.bytes.max(1.0))));
    line
}

/// Returns the medians of both tools, and their ratio.
fn compared(costs: &[(Cost, Cost)]) -> Value {
    let median = |metric: &dyn Fn(&(Cost, Cost)) -> f64| percentile(&costs.iter().map(metric).collect::<Vec<_>>(), 0.5);
    let (ours, theirs) = (median(&|(ours, _)| ours.ms), median(&|(_, theirs)| theirs.ms));
    let members = HOSTS.len() as f64;
    let (sent, their_sent) = (median(&|(ours, _)| ours.bytes) / members, median(&|(_, theirs)| theirs.bytes) / members);
    json!({
        "ms": round(ours), "rsync_ms": round(theirs), "wall_ratio": ratio(ours, theirs),
        "bytes_per_member": sent as u64, "rsync_bytes_per_member": their_sent as u64,
        "bytes_ratio": ratio(sent, their_sent),
    })
}
