//! An SSH test machine: a real sshd run by the current user, with a noisy login. It listens on loopback, or in a
//! network namespace linked to another in which ssh runs.
//!
//! It uses none of the user's keys, known hosts or configuration. Dropping it kills everything that it started.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use leaseward_test_support::left_out;
use leaseward_tests::hosts::is_installed;
use leaseward_tests::hosts::network::Network;
use leaseward_tests::{Lab, binary, eventually, free_port, is_root, signal};
use rustix::process::Signal;
use tempfile::TempDir;

/// Time to live of its session.
pub(super) const TTL_MS: u64 = 3_000;

/// The machine and where ssh runs, as hosts of a network.
const REMOTE_HOST: &str = "far";
const MANAGER_HOST: &str = "near";

/// The remote machine and its managers.
pub(super) struct Host {
    dir: TempDir,
    sshd: Child,
    /// One after the other, as they were started.
    managers: Vec<Manager>,
    /// Where it is reached.
    address: String,
    pub(super) port: u16,
    network: Option<Network>,
}

/// A manager, by the name of its files.
struct Manager {
    name: String,
    process: Child,
}

/// Returns whether the current user has a login shell. A user in no local file may be in a directory service.
fn may_log_in() -> bool {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let uid = rustix::process::getuid().as_raw().to_string();
    let passwd_entry = users.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
    passwd_entry.is_none_or(|line| !line.ends_with("/nologin") && !line.ends_with("/false"))
}

impl Host {
    /// Starts sshd on loopback. Reports a skip if there is none.
    pub(super) async fn start() -> Option<Self> {
        Self::on(None).await
    }

    /// Starts sshd on a host of its own, with a link that can be cut. Reports a skip without root.
    pub(super) async fn start_with_link() -> Option<Self> {
        if !is_root() {
            left_out!("needs root");
            return None;
        }
        if !is_installed("ip") {
            left_out!("needs ip, from iproute2");
            return None;
        }
        Self::on(Some(Network::new())).await
    }

    async fn on(mut network: Option<Network>) -> Option<Self> {
        let sshd_paths = ["/usr/sbin/sshd", "/usr/local/sbin/sshd", "/usr/bin/sshd"];
        let Some(sshd) = sshd_paths.into_iter().find(|path| Path::new(path).is_file()) else {
            left_out!("needs sshd");
            return None;
        };
        if !may_log_in() {
            left_out!("needs a user who may log in");
            return None;
        }
        let dir = tempfile::Builder::new().prefix("lwh").tempdir().expect("a directory");
        let mut address = "127.0.0.1".to_owned();
        if let Some(network) = &mut network {
            for name in [MANAGER_HOST, REMOTE_HOST] {
                let own = dir.path().join(format!("own-{name}"));
                fs::create_dir(&own).expect("a directory");
                network.add(name, &own, &own, None);
            }
            address = network.v4(2).to_string();
        }
        let path = |name: &str| dir.path().join(name).display().to_string();
        for key in ["host_key", "key"] {
            let keygen = Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &path(key)]).status();
            assert!(keygen.expect("ssh-keygen starts").success());
        }
        let port = free_port();
        let public = fs::read_to_string(path("host_key.pub")).expect("a key");
        fs::write(path("known_hosts"), format!("[{address}]:{port} {public}")).expect("written");
        fs::copy(path("key.pub"), path("authorized_keys")).expect("copied");
        let text = format!(
            "Port {port}\nListenAddress {address}\nHostKey {}\nAuthorizedKeysFile {}\nForceCommand {}\nPidFile none\n\
             StrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\nMaxStartups 100\n\
             SetEnv HOME={}\n",
            path("host_key"),
            path("authorized_keys"),
            path("login"),
            // The start-up files of the real home directory can make each login slow.
            dir.path().display(),
        );
        fs::write(path("sshd_config"), text).expect("written");
        if is_root() {
            fs::create_dir_all("/run/sshd").expect("a directory");
        }
        let log = File::create(path("sshd.log")).expect("a log");
        let mut command = match &network {
            Some(network) => network.command(REMOTE_HOST, Path::new(sshd)),
            None => Command::new(sshd),
        };
        let sshd = command
            .args(["-D", "-e", "-f", &path("sshd_config")])
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("sshd starts");
        let host = Self { dir, sshd, managers: Vec::new(), address, port, network };
        let connects = || std::net::TcpStream::connect((host.address.as_str(), port)).is_ok();
        let listens = || host.network.as_ref().map_or_else(connects, |network| network.within(MANAGER_HOST, connects));
        eventually("sshd listens", async || listens()).await;
        Some(host)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Sets the command that runs after a noisy login, whichever command was requested.
    pub(super) fn login(&self, command: &str) {
        let closed = self.path("closed");
        let script = format!(
            "#!/bin/sh\n[ -e {closed} ] && exit 1\necho 'Welcome to this machine!'\necho '-----LEASEWARD STREAM'\n\
             echo 'a complaint' >&2\nprintf 'no newline: '\n{command}\n",
            closed = closed.display()
        );
        let (new, login) = (self.path("login.new"), self.path("login"));
        fs::write(&new, script).expect("written");
        fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).expect("set");
        fs::rename(new, login).expect("renamed");
    }

    /// Installs `leaseward remote agent` on it, with this TTL.
    pub(super) fn install_remote_agent(&self, ttl_ms: u64) {
        leaseward_tests::short_times::check_ttl(std::time::Duration::from_millis(ttl_ms));
        let data = self.path("data");
        let text = format!(
            "[node]\ndata = \"{}\"\n[timing]\nlease_ttl = \"{ttl_ms}ms\"\n[machine]\nrun_dir = \"{}\"\n",
            data.display(),
            self.path("run").display(),
        );
        let config = self.path("far.toml");
        fs::write(&config, text).expect("written");
        self.login(&format!("exec {} remote agent --config {}", binary().display(), config.display()));
    }

    /// A control script is on it, and a shell.
    pub(super) fn with_control_script(&self) {
        let dir = self.path("control");
        self.login(&format!("export CONTROL_DIR={}\nexec sh -c \"$SSH_ORIGINAL_COMMAND\"", dir.display()));
    }

    /// Starts the manager, with more settings for the machine.
    pub(super) fn manage(&mut self, lab: &Lab, lines: &str) {
        self.manage_as("near", lab, lines);
    }

    /// Starts a manager whose data and log have this name.
    pub(super) fn manage_as(&mut self, name: &str, lab: &Lab, lines: &str) {
        let join: Vec<String> = (0..3).map(|voter| format!("\"{}\"", lab.peer(voter))).collect();
        let option = |name: &str, file: &str| format!("\"-o\", \"{name}={}\"", self.path(file).display());
        let text = format!(
            "join = [{}]\ndata = \"{}\"\n[log]\nformat = \"text\"\nlevel = \"info\"\n[[remote]]\nmachine = \"far\"\n\
             destination = \"{}\"\noptions = [\"-F\", \"none\", \"-p\", \"{}\", {}, {}]\n{lines}\n",
            join.join(", "),
            self.path(name).display(),
            self.address,
            self.port,
            option("IdentityFile", "key"),
            option("UserKnownHostsFile", "known_hosts"),
        );
        let config = self.path(&format!("{name}.toml"));
        fs::write(&config, text).expect("written");
        let log = File::options().create(true).append(true).open(self.path(&format!("{name}.log"))).expect("a log");
        let mut command = Command::new(binary());
        if let Some(network) = &self.network {
            command.env("PATH", self.programs(network));
        }
        let process = command
            .args(["remote", "run", "--config"])
            .arg(config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("it starts");
        self.managers.push(Manager { name: name.to_owned(), process });
    }

    /// Returns a path on which `ssh` is the system's, run where the cable begins.
    fn programs(&self, network: &Network) -> String {
        let dir = self.path("bin");
        fs::create_dir_all(&dir).expect("a directory");
        let path = std::env::var("PATH").expect("a path");
        let entering = network.command(MANAGER_HOST, Path::new("env"));
        let args = entering.get_args().map(|word| word.to_str().expect("text"));
        let args: Vec<&str> = [entering.get_program().to_str().expect("text")].into_iter().chain(args).collect();
        let (script, ssh) = (format!("#!/bin/sh\nexec {} PATH={path} ssh \"$@\"\n", args.join(" ")), dir.join("ssh"));
        fs::write(&ssh, script).expect("written");
        fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).expect("set");
        format!("{}:{path}", dir.display())
    }

    /// Cuts or restores the link between ssh and the machine. Panics if there is none.
    pub(super) fn set_cable(&self, plugged: bool) {
        self.network.as_ref().expect("it has a cable").set_cable(REMOTE_HOST, plugged);
    }

    /// Returns whether the first manager is alive.
    pub(super) fn is_manager_alive(&mut self) -> bool {
        self.managers.first_mut().is_some_and(|manager| matches!(manager.process.try_wait(), Ok(None)))
    }

    /// Kills the first manager.
    pub(super) fn kill_manager(&mut self) {
        if !self.managers.is_empty() {
            let mut manager = self.managers.remove(0);
            manager.process.kill().ok();
            manager.process.wait().ok();
        }
    }

    /// Returns the manager's log.
    pub(super) fn manager_log(&self) -> String {
        self.log_of("near")
    }

    /// Returns the log of the manager with this name.
    pub(super) fn log_of(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    /// Sends a signal to every ssh process of the first manager.
    pub(super) fn signal_ssh(&self, sig: Signal) {
        let manager = self.managers.first().expect("it runs").process.id();
        let mut found = 0;
        for task in fs::read_dir(format!("/proc/{manager}/task")).expect("the program is running").flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            for child in children.split_whitespace() {
                signal(child.parse().expect("a number"), sig);
                found += 1;
            }
        }
        assert!(found > 0, "there is no ssh");
    }

    /// No login succeeds from now on.
    pub(super) fn close(&self) {
        fs::write(self.path("closed"), "").expect("written");
    }

    /// Logins succeed again.
    pub(super) fn open(&self) {
        fs::remove_file(self.path("closed")).expect("removed");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.managers.iter().for_each(|manager| println!("--- {}\n{}", manager.name, self.log_of(&manager.name)));
            println!("--- sshd\n{}", fs::read_to_string(self.path("sshd.log")).unwrap_or_default());
        }
        while !self.managers.is_empty() {
            self.kill_manager();
        }
        for shim in leaseward_machine::live_shims(&self.path("run")) {
            signal(shim, Signal::KILL);
        }
        self.sshd.kill().ok();
        self.sshd.wait().ok();
    }
}
