//! A temporary `leaseward dev` cluster with a sample server, lease and config set.

#![allow(dead_code, reason = "each test uses its part")]

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use leaseward_test_support::ports::free_address;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::Instant;

/// The timeout of every wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

const PAY: &str = "candidates = [\"m1\", \"m2\"]\ncommand = [\"sh\", \"-c\", \"echo hello; exec sleep 100000\"]\n";

/// Scripts that restore the initial state, each with the commands that can disturb its part. A step with nothing to do
/// may fail.
const RESET_SCRIPTS: &[(&[&str], &str)] = &[
    (
        &["node"],
        r#"
leaseward node promote n3
leaseward node transfer-leader --to n1
"#,
    ),
    (
        &["maintenance", "machine", "server"],
        r#"
leaseward maintenance off
leaseward machine resume m2
leaseward server resume pay-1
"#,
    ),
    (
        &["config"],
        r#"
test -e app.key || leaseward config key app.key --create
leaseward config unpin app
leaseward config unpin app --machine m3
test "$(leaseward config policy app -o field=.drift)" = report || leaseward config policy app drift=report rollout.canaries=0
test "$(leaseward config history app -o field=.version | wc -l)" = 2 || {
    leaseward config rm app
    leaseward config publish app --from ./etc/app -m first
    leaseward config publish app --from ./etc/app -m second
}
leaseward wait config/app=synced
"#,
    ),
    (
        &["lease", "run"],
        r#"
leaseward lease acquire batch/nightly --holder ops --ttl 1h
"#,
    ),
    (
        &["maintenance", "machine", "server"],
        r#"
leaseward server apply -f pay-1.toml
leaseward server start pay-1
test "$(leaseward server get pay-1 -o field=.machine)" = m1 || leaseward server move pay-1 --to m1
"#,
    ),
];

/// The cluster, and the working directory of its user.
pub(crate) struct TestCluster {
    home: TempDir,
    dev: Child,
    state: String,
    contexts: String,
}

fn work(home: &Path) -> PathBuf {
    home.join("work")
}

fn shell(home: &Path, line: &str) -> Command {
    let binary = crate::binary::path();
    let bin = binary.parent().expect("it is in a directory");
    let mut command = Command::new("sh");
    command
        .args(["-c", line])
        .current_dir(work(home))
        .env_clear()
        .env("PATH", format!("{}:/usr/local/bin:/usr/bin:/bin", bin.display()))
        .env("HOME", home)
        .env("TMPDIR", std::env::temp_dir())
        .env("USER", "ops")
        .env("EDITOR", "echo '# edited' >>")
        .env("LEASEWARD_YES", "true")
        .env("LEASEWARD_TIMEOUT", "30s")
        .env("LEASEWARD_STABLE_FOR", "0s")
        .env("LEASEWARD_CONTEXT", "dev")
        .env("LEASEWARD_CONFIG", "leaseward.toml")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Returns a child's first matching line, which must arrive in time. The rest of its output is discarded.
fn first_line(stdout: impl Read + Send + 'static, predicate: impl Fn(&str) -> bool + Send + 'static) -> Option<String> {
    let (send, found) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if predicate(&line) {
                send.send(line).ok();
            }
        }
    });
    found.recv_timeout(WAIT_MAX).ok()
}

fn interrupt(child: &mut Child) {
    if let Some(pid) = Pid::from_raw(child.id().cast_signed()) {
        kill_process(pid, Signal::INT).ok();
    }
    let started = Instant::now();
    while child.try_wait().ok().flatten().is_none() {
        if started.elapsed() > WAIT_MAX {
            child.kill().ok();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl TestCluster {
    /// Starts the cluster.
    pub(crate) fn start() -> Self {
        let home = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        let work = work(home.path());
        let put = |path: &str, text: &str| {
            let path = work.join(path);
            fs::create_dir_all(path.parent().expect("it has one")).expect("made");
            fs::write(&path, text).expect("written");
            path
        };
        put("pay-1.toml", PAY);
        put("m1.conf", include_str!("../../../../tests/import/m1.conf"));
        put("m2.conf", include_str!("../../../../tests/import/m2.conf"));
        put("cib.xml", include_str!("../../../../tests/import/groups.xml"));
        put("alerts.toml", "command = ['true']\n");
        put("report.toml", "cron = '0 3 * * *'\ncommand = ['true']\n");
        put("queue.toml", "candidates = ['pay-1']\nactivate = ['true']\ndeactivate = ['true']\n");
        put("etc/app/limits.toml", "max_sessions = 500\n");
        let script = put("nightly.sh", "#!/bin/sh\necho nightly under token $LEASEWARD_TOKEN\n");
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).expect("executable");
        put(
            "leaseward.toml",
            &format!(
                "[node]\nname = \"solo\"\nlisten = \"{}\"\npeer_listen = \"{}\"\ndata = \"{}\"\n[machine]\nenabled = \
                 false\n",
                free_address(),
                free_address(),
                work.join("solo").display()
            ),
        );
        let mut dev = shell(home.path(), "exec leaseward dev --no-demo").spawn().expect("it starts");
        let stdout = dev.stdout.take().expect("piped");
        let (send, printed) = channel();
        let ready_line = first_line(stdout, move |line| {
            send.send(line.to_owned()).ok();
            line.contains("LEASEWARD_CONTEXT=dev")
        });
        let printed: Vec<String> = printed.try_iter().collect();
        assert!(ready_line.is_some(), "the cluster is not up: {printed:?}");
        let state = printed[0].split_once("state in ").expect("the state directory is printed").1.to_owned();
        // The settings of `solo` stand for those of m1, as far as servers' output goes.
        let solo = work.join("solo/agent");
        fs::create_dir_all(&solo).expect("made");
        std::os::unix::fs::symlink(format!("{state}/m1/agent/log"), solo.join("log")).expect("linked");
        let contexts = fs::read_to_string(home.path().join(".config/leaseward/contexts.toml")).expect("it wrote it");
        Self { home, dev, state, contexts }
    }

    /// Runs a command line as a user would type it.
    pub(crate) fn run(&self, line: &str) -> Output {
        let limited = format!("exec timeout {} sh -c '{}'", WAIT_MAX.as_secs(), line.replace('\'', "'\\''"));
        let began = Instant::now();
        let output = shell(self.home.path(), &limited).output().expect("it starts");
        println!("{:.1} s: {line:?}", began.elapsed().as_secs_f64());
        output
    }

    /// Restores the initial state.
    pub(crate) fn reset(&self) {
        self.restore(|_| true);
    }

    /// Restores the part of the initial state that the command `line` can have changed.
    pub(crate) fn undo(&self, line: &str) {
        self.restore(|commands| line.split(' ').any(|word| word == "api" || commands.contains(&word)));
    }

    fn restore(&self, is_needed: impl Fn(&[&str]) -> bool) {
        fs::write(self.home.path().join(".config/leaseward/contexts.toml"), &self.contexts).expect("written");
        let script: String =
            RESET_SCRIPTS.iter().filter(|(commands, _)| is_needed(commands)).map(|(_, script)| *script).collect();
        let done = self.run(&format!("{script}leaseward wait cluster=healthy"));
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }

    /// Runs a command that never ends, until it has printed `expected`.
    ///
    /// # Errors
    /// Its output, if that text does not appear.
    pub(crate) fn run_until_output(&self, line: &str, expected: &'static str) -> Result<(), Vec<String>> {
        let mut child = shell(self.home.path(), &format!("exec 2>&1; exec {line}")).spawn().expect("it starts");
        let (send, printed) = channel();
        let found = first_line(child.stdout.take().expect("piped"), move |line| {
            send.send(line.to_owned()).ok();
            line.contains(expected)
        });
        let early = child.try_wait().expect("a child");
        interrupt(&mut child);
        if found.is_some() && early.is_none() { Ok(()) } else { Err(printed.try_iter().collect()) }
    }

    /// Runs a line that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn run_ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Returns the data directory of a voter or machine.
    pub(crate) fn data(&self, name: &str) -> PathBuf {
        Path::new(&self.state).join(name)
    }

    /// Kills the process of a voter, or the agent of a machine.
    pub(crate) fn kill(&self, name: &str) {
        let settings = format!("{}/{name}.toml", self.state);
        for entry in fs::read_dir("/proc").expect("readable").filter_map(Result::ok) {
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let pid = entry.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
            if String::from_utf8_lossy(&line).contains(&settings)
                && let Some(pid) = pid
            {
                kill_process(pid, Signal::KILL).ok();
            }
        }
    }

    /// Kills a machine's agent, and waits until the cluster knows.
    pub(crate) fn lose_machine(&self, name: &str) {
        self.kill(name);
        let line =
            format!("until [ \"$(leaseward machine get {name} -o field=.connected)\" = false ]; do sleep 0.1; done");
        assert!(self.run(&line).status.success(), "{name} is still connected");
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        interrupt(&mut self.dev);
    }
}
