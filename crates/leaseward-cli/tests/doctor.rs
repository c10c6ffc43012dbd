//! Tests `leaseward doctor` on this machine, as the current user and, when that is root, also as an unprivileged user.

#[path = "support/binary.rs"]
mod binary;
#[path = "doctor/machine_check.rs"]
mod machine_check;
#[path = "doctor/sandbox.rs"]
mod sandbox;
#[path = "doctor/unfenced.rs"]
mod unfenced;

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_test_support::wait::Wait;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::Value;

/// The timeout of every wait.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// The ID of the unprivileged user `nobody`.
const NOBODY: u32 = 65_534;

/// A copy of the program that any user may run. Its path identifies the processes that run it.
struct Fixture {
    dir: tempfile::TempDir,
    user: Option<u32>,
}

impl Fixture {
    fn new(user: Option<u32>) -> Self {
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("opened");
        fs::copy(binary::path(), dir.path().join("leaseward")).expect("copied");
        let data = dir.path().join("data");
        fs::create_dir(&data).expect("made");
        std::os::unix::fs::chown(&data, user, user).expect("given");
        Self { dir, user }
    }

    fn exe(&self) -> PathBuf {
        self.dir.path().join("leaseward")
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn start(&self, line: &str) -> Child {
        let mut command = Command::new(self.exe());
        command.args(line.split(' ')).args(["--data".as_ref(), self.data().as_os_str()]);
        command.env_clear().env("HOME", self.data()).current_dir("/").stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command.spawn().expect("it starts")
    }

    fn run(&self, line: &str) -> Output {
        let output = self.start(line).wait_with_output().expect("it ends");
        assert_eq!(fs::read_dir(self.data()).expect("there").count(), 0, "{line} leaves files");
        output
    }

    /// Returns the command lines of the processes that run the program.
    fn running(&self) -> Vec<String> {
        running(&self.exe())
    }
}

fn running(exe: &Path) -> Vec<String> {
    let processes = fs::read_dir("/proc").expect("mounted").flatten();
    let matching = processes.filter(|entry| fs::read_link(entry.path().join("exe")).is_ok_and(|found| found == exe));
    matching
        .map(|entry| String::from_utf8_lossy(&fs::read(entry.path().join("cmdline")).unwrap_or_default()).into_owned())
        .collect()
}

fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    Wait::within(WAIT_MAX).block_for(description, || condition().then_some(()));
}

/// Runs a scenario as the current user and, if that is root, also as an unprivileged one.
fn for_each_user(scenario: impl Fn(&Fixture, bool)) {
    if geteuid().is_root() {
        scenario(&Fixture::new(None), true);
        scenario(&Fixture::new(Some(NOBODY)), false);
    } else {
        left_out!("what root gets");
        scenario(&Fixture::new(None), false);
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns whether the checks report that this user can create namespaces.
fn has_namespaces(fixture: &Fixture) -> bool {
    let output = fixture.run("doctor -o json");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let items = report["items"].as_array().expect("a list").clone();
    items.iter().any(|item| item["name"] == "namespaces" && item["state"] != "failed")
}

#[test]
fn checks_report_state_fact_and_advice() {
    for_each_user(|fixture, root| {
        let output = fixture.run("doctor -o json");
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let items = report["items"].as_array().expect("a list");
        let state = |name: &str| {
            let item = items.iter().find(|item| item["name"] == name);
            item.unwrap_or_else(|| panic!("no {name} in {report}"))["state"].as_str().expect("a word").to_owned()
        };
        for name in
            ["data", "fdatasync", "space", "namespaces", "cgroup", "open files", "network fence", "watchdog", "fence"]
        {
            assert!(["ok", "warning", "failed"].contains(&state(name).as_str()), "{name}: {report}");
        }
        assert_eq!((state("clocks"), state("data")), ("ok".into(), "ok".into()), "{report}");
        for item in items {
            assert!(item["fact"].as_str().is_some_and(|fact| !fact.is_empty()), "{item}");
            assert_eq!(item["state"] == "ok", item["advice"] == "", "{item}");
        }
        if !root {
            assert_eq!((state("mlock"), state("network fence")), ("warning".into(), "warning".into()), "{report}");
        }
        let failed = items.iter().any(|item| item["state"] == "failed");
        assert_eq!(output.status.code(), Some(i32::from(failed)), "{report}");
        assert_eq!(report["healthy"], !failed);
        let table = fixture.run("doctor");
        assert!(text(&table.stdout).starts_with("CHECK"), "{}", text(&table.stdout));
        assert!(fixture.running().is_empty());
    });
}

#[test]
fn watchdog_is_inspected_but_never_measured() {
    for_each_user(|fixture, _| {
        let file = fixture.dir.path().join("dog");
        fs::write(&file, "").expect("written");
        std::os::unix::fs::chown(&file, fixture.user, fixture.user).expect("given");
        let settings = fixture.dir.path().join("agent.toml");
        fs::write(&settings, format!("[machine]\nwatchdog = {file:?}\n")).expect("written");
        for line in [format!("doctor --watchdog {}", file.display()), format!("doctor --config {}", settings.display())]
        {
            let table = text(&fixture.run(&line).stdout);
            let watchdog = table.lines().find(|line| line.starts_with("watchdog")).expect("a line").to_owned();
            assert!(
                watchdog.contains("warn") && watchdog.contains("not measured") && watchdog.contains("not a device"),
                "{table}"
            );
        }
        assert_eq!(fs::read(&file).expect("there"), b"", "it was petted");
        let output = fixture.run("doctor --watchdog /dev/null -o json");
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let items = report["items"].as_array().expect("a list");
        let watchdog = items.iter().find(|item| item["name"] == "watchdog").expect("an item");
        assert_eq!((watchdog["state"].as_str(), output.status.code()), (Some("failed"), Some(1)), "{watchdog}");
    });
}

/// The attacks keep every processor busy.
mod alone {
    use super::*;

    #[test]
    fn the_fence_holds_against_every_attack_and_leaves_no_process() {
        for_each_user(|fixture, root| {
            let output = fixture.run("doctor --fence --trials 1 -o json");
            assert_eq!(fixture.running(), Vec::<String>::new());
            let report: Value =
                serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)));
            let keys = |value: &Value| value.as_object().expect("an object").keys().cloned().collect::<Vec<_>>();
            assert_eq!(
                keys(&report),
                ["cells", "level", "network_fence", "suspend", "units", "watchdog", "why_not_next"]
            );
            let (fence, watchdog) = (&report["network_fence"], &report["watchdog"]);
            assert!(
                watchdog["measured"] == false && watchdog["fact"].as_str().expect("text").contains("--watchdog"),
                "{report}"
            );
            let skip_reason = report["suspend"]["left_out"].as_str().expect("the test was not requested").to_owned();
            assert_eq!(report["suspend"]["measured"], false);
            let reasons = [
                "suspend is not supported",
                "cannot set a wake alarm",
                "cannot be written",
                "--suspend",
                "no server can be fenced",
            ];
            assert!(reasons.iter().any(|reason| skip_reason.contains(reason)), "{skip_reason}");
            if !has_namespaces(fixture) {
                left_out!("this user gets no namespaces here");
                assert_eq!((report["level"].as_str(), output.status.code()), (Some("F0"), Some(1)));
                return;
            }
            let cells = report["cells"].as_array().expect("a list");
            // F3's packet test has no cell. Without nft, it is reported as left out.
            let error_text = text(&output.stderr);
            let left_out =
                error_text.lines().filter(|line| line.starts_with("left out: ") && !line.contains("packets")).count();
            assert_eq!(cells.len() + left_out, 11, "{report} {}", text(&output.stderr));
            for cell in cells {
                assert_eq!(keys(cell), ["attack", "epsilon_max_ms", "epsilon_p50_ms", "survivors", "trials"]);
                assert_eq!((&cell["trials"], &cell["survivors"]), (&1.into(), &0.into()), "{cell}");
                assert!(cell["epsilon_max_ms"].as_f64().is_some_and(|ms| ms <= 2_000.0), "{cell}");
            }
            let level = report["level"].as_str().expect("a level");
            if root && has_nft() {
                assert_eq!(
                    (&fence["measured"], &fence["trials"], &fence["survivors"]),
                    (&true.into(), &1.into(), &0.into())
                );
                assert!(["F1", "F2", "F3"].contains(&level), "{report}");
            } else {
                if root {
                    left_out!("the network fence needs nft");
                }
                assert_eq!(fence["measured"], false);
                let skip_reason = fence["left_out"].as_str().expect("a reason");
                assert!(root || skip_reason.contains("run as root"), "{skip_reason}");
                assert!(level == "F1" || (root && level == "F2"), "{report}");
            }
            assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        });
    }

    fn has_nft() -> bool {
        ["/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft"].iter().any(|path| Path::new(path).exists())
    }

    #[test]
    fn plan_is_printed_and_a_budget_ends_it_with_a_result_of_each_attack() {
        let fixture = &Fixture::new(None);
        if !has_namespaces(fixture) {
            left_out!("this user gets no namespaces here");
            return;
        }
        let output = fixture.run("doctor --fence --trials 1000 --budget 12s -o json");
        let (report, errors): (Value, _) =
            (serde_json::from_slice(&output.stdout).expect("JSON"), text(&output.stderr));
        assert_eq!(output.status.code(), Some(1), "fewer trials than requested: {errors}");
        assert!(errors.contains(" attacks, 1000 trials of each: about "), "{errors}");
        assert!(errors.contains("--budget expired"), "{errors}");
        let trials: Vec<u64> =
            report["cells"].as_array().expect("a list").iter().filter_map(|cell| cell["trials"].as_u64()).collect();
        let (min, max) = (trials.iter().min().expect("a cell"), trials.iter().max().expect("a cell"));
        assert!(max - min <= 4 && *max < 1_000, "the cells do not grow together: {trials:?}");
        assert_eq!(fixture.running(), Vec::<String>::new());
    }

    #[test]
    fn interrupted_or_killed_doctor_leaves_no_process() {
        for_each_user(|fixture, _| {
            if !has_namespaces(fixture) {
                left_out!("this user gets no namespaces here");
                return;
            }
            for signal in [Signal::INT, Signal::KILL] {
                let mut doctor = fixture.start("doctor --fence --trials 1000");
                wait_for("victims", || fixture.running().iter().any(|line| line.contains("attack\0part\0")));
                kill_process(Pid::from_raw(doctor.id().cast_signed()).expect("a process"), signal).expect("sent");
                let code = doctor.wait().expect("it ends").code();
                if signal == Signal::INT {
                    assert_eq!(code, Some(130));
                    assert_eq!(fixture.running(), Vec::<String>::new());
                    assert_eq!(fs::read_dir(fixture.data()).expect("there").count(), 0, "it leaves files");
                    let mut error_text = String::new();
                    doctor.stderr.take().expect("piped").read_to_string(&mut error_text).expect("read");
                    assert!(error_text.contains("LW0341"), "{error_text}");
                }
                // No process was left to clean up, but every server had a deadline.
                wait_for("the last process", || fixture.running().is_empty());
            }
        });
    }
}
