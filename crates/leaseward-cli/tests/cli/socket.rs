//! Tests the agent process: discovery and permissions of its local socket, shutdown, and the systemd unit.

mod service;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use leaseward_os::SocketPath;
use leaseward_test_support::ports::free_address;
use leaseward_test_support::wait::block_until;

struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn leaseward(home: &Path) -> Command {
    let mut command = Command::new(crate::binary::path());
    command.env_clear().env("HOME", home).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
fn local_agent_is_found_by_its_socket() {
    let home = tempfile::tempdir().expect("a directory");
    // Its path is too long for a socket address.
    let socket = home.path().join("run".repeat(40)).join("agent.sock");
    let settings = home.path().join("leaseward.toml");
    let text = format!(
        "[node]\nname = \"solo\"\nlisten = \"{}\"\npeer_listen = \"{}\"\nsocket = \"{}\"\ndata = \"{}\"\n[machine]\nenabled \
         = false\n",
        free_address(),
        free_address(),
        socket.display(),
        home.path().join("data").display()
    );
    fs::write(&settings, text).expect("written");
    // A dead agent's socket does not block the start.
    fs::create_dir_all(socket.parent().expect("it has one")).expect("made");
    drop(
        SocketPath::new(&socket)
            .and_then(|path| std::os::unix::net::UnixListener::bind(path.address()))
            .expect("bound"),
    );
    let mut command = leaseward(home.path());
    command.args(["agent", "--config"]).arg(&settings).stderr(Stdio::null());
    let _agent = Agent(command.spawn().expect("it starts"));

    let status = |socket: &Path, extra_args: &[&str]| -> Output {
        let mut command = leaseward(home.path());
        command.env("LEASEWARD_SOCKET", socket).args(["status", "-o", "field=.leader"]).args(extra_args);
        command.output().expect("it starts")
    };
    block_until("the agent serves", || status(&socket, &[]).status.success());
    let found = status(&socket, &[]);
    assert_eq!(String::from_utf8_lossy(&found.stdout), "solo\n", "{}", String::from_utf8_lossy(&found.stderr));
    let mode = fs::metadata(&socket).expect("it is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let named = status(Path::new("/nonexistent"), &["--addr", &format!("unix:{}", socket.display())]);
    assert_eq!(String::from_utf8_lossy(&named.stdout), "solo\n");
    let elsewhere = status(&socket, &["--addr", "127.0.0.1:1"]);
    assert_eq!(elsewhere.status.code(), Some(6), "an address that is named comes first");
}

#[test]
fn agent_without_servers_disarms_the_watchdog_when_it_stops() {
    let home = tempfile::tempdir().expect("a directory");
    let (device, settings) = (home.path().join("watchdog"), home.path().join("leaseward.toml"));
    // A file stands in for the device, and records the pets.
    fs::write(&device, "").expect("written");
    let text = format!(
        "[node]\nname = \"m1\"\nrole = \"member\"\ndata = \"{}\"\n[cluster]\njoin = [\"127.0.0.1:1\"]\n[machine]\n\
         watchdog = \"{}\"\nwatchdog_timeout = \"1s\"\n",
        home.path().join("data").display(),
        device.display()
    );
    fs::write(&settings, text).expect("written");
    let mut command = leaseward(home.path());
    command.args(["agent", "--config"]).arg(&settings).stderr(Stdio::null());
    let mut agent = Agent(command.spawn().expect("it starts"));
    block_until("the agent pets the watchdog", || !fs::read(&device).expect("readable").is_empty());
    let pid = rustix::process::Pid::from_child(&agent.0);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("the process is alive");
    assert!(agent.0.wait().expect("it ends").success());
    assert_eq!(fs::read(&device).expect("readable").last(), Some(&b'V'), "the machine would be reset");
}

/// The unmodified unit starts an agent, and lets its servers outlive it.
#[test]
fn systemd_unit_starts_an_agent_and_does_not_kill_its_servers() {
    let unit = include_str!("../../../../config/leaseward.service");
    let line = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).expect("the unit has the key");
    assert_eq!(line("KillMode="), "process");
    let home = tempfile::tempdir().expect("a directory");
    let settings = home.path().join("leaseward.toml");
    fs::write(&settings, include_str!("../../../../config/leaseward.toml")).expect("written");
    let words = line("ExecStart=").split(' ').skip(1).map(|word| match word.ends_with(".toml") {
        true => settings.to_str().expect("text").to_owned(),
        false => word.to_owned(),
    });
    let checked = leaseward(home.path()).args(words).arg("--check").output().expect("it starts");
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}
