//! The cluster that the guides assume, so that shipped files run unchanged.
//!
//! `m1` to `m3` are 10.0.0.11 to 10.0.0.13 on `eth0`, and `client` has no agent. Each has its own `/etc`, `/dev`,
//! `/run`, `/srv` and `/var/log`. Scripts run in a shared directory that has a copy of the examples.
//! `TEST_PGBIN` and `TEST_REDIS_BIN` select the directories of the database programs.

use std::fs;
use std::path::Path;
use std::time::Duration;

use leaseward_test_support::left_out;

use crate::hosts::{is_installed, network::Network};
use crate::{Wait, binary, owns_machine, postgres, print_logs_of};

/// The hosts that run an agent.
pub const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

/// The addresses of [`MACHINES`].
pub const ADDRESSES: [&str; 3] = ["10.0.0.11", "10.0.0.12", "10.0.0.13"];

const PRIVATE_PATHS: &str = "chmod 755 .; cp \"$CONFIG\"/examples/* .
    for dir in /run /srv /var/log; do mount -t tmpfs -o mode=755 none $dir; done
    mkdir -p /run/etc /run/work /run/dev/shm /run/dev/mapper /var/log/nginx
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work none /etc
    cp -a /dev/null /dev/zero /dev/*random /dev/std* /dev/fd /run/dev; chmod 1777 /run/dev/shm
    mount --bind /run/dev /dev
    mkdir -p /etc/leaseward; cp -r \"$CONFIG\"/hooks /etc/leaseward; chmod -R a+rX /etc/leaseward";

const SELECT_VERSIONS: &str = r#"[ -z "$TEST_PGBIN" ] || ln -s "$TEST_PGBIN" /run/pgbin
    sed -i 's|/usr/lib/postgresql/[0-9]*/bin|/run/pgbin|' database.toml postgresql.toml
    [ -z "$TEST_REDIS_BIN" ] || echo "env.PATH = '$TEST_REDIS_BIN:$PATH'" >>redis.toml"#;

const REBOOT: &str = "cd /proc/sys/kernel/random; cat uuid >/run/boot_id; mount --bind /run/boot_id boot_id
    ip -4 addr flush dev eth0 dynamic";

/// The hosts. Dropping them kills all their processes.
#[derive(Debug)]
pub struct Machines {
    /// Their network.
    pub network: Network,
    /// The shared directory. The agents log to `log` in it.
    pub dir: tempfile::TempDir,
}

impl Machines {
    /// Returns only the host `client`, or `None` without root or one of `programs`.
    pub fn client(programs: &[&str]) -> Option<Self> {
        let exists =
            |program| if program == super::INITDB { postgres::programs().is_some() } else { is_installed(program) };
        if !owns_machine() || !programs.iter().copied().all(exists) {
            left_out!("needs root and {programs:?}");
            return None;
        }
        let mut machines = Self { network: Network::new(), dir: tempfile::tempdir().expect("a directory") };
        machines.add("client", "10.0.0.2");
        Some(machines)
    }

    /// As [`Self::client`], with the running cluster. `ttl` is that of the machines' sessions.
    pub async fn start(programs: &[&str], ttl: Duration) -> Option<Self> {
        crate::short_times::check_ttl(ttl);
        let mut machines = Self::client(programs)?;
        for (name, ip) in MACHINES.into_iter().zip(ADDRESSES) {
            machines.add(name, ip);
            let join = if name == "m1" { "" } else { "'10.0.0.11:7421'" };
            let settings = format!(
                "[node]\nname = '{name}'\nlisten = '{ip}:7420'\npeer_listen = '{ip}:7421'\nadvertise = '{ip}'\n\
                 data = '/run/data'\n[cluster]\njoin = [{join}]\n[tls]\nplain = true\n[log]\nformat = 'text'\n\
                 [timing]\nlease_ttl = '{ttl:?}'"
            );
            machines.write(&format!("{name}.toml"), &settings);
            machines.start_agent(name);
        }
        machines.until("leaseward status | grep 'all 3 voters up'").await;
        machines.until("for name in m1 m2 m3; do leaseward machine get $name; done").await;
        Some(machines)
    }

    /// Starts a machine's agent, with the control socket `/run/control`, and writes its process ID to `/run/agent.pid`.
    pub fn start_agent(&self, name: &str) {
        // The IPC namespace frees the shared memory of a killed database.
        let agent = format!("unshare --ipc leaseward agent --config {name}.toml --control-socket /run/control");
        let script = format!("env -u LEASEWARD_ADDR {agent} >>log/{name} 2>&1 & echo $! >/run/agent.pid");
        self.run(name, &script).expect("the agent is started");
    }

    fn add(&mut self, name: &str, ip: &str) {
        let log = self.dir.path().join("log");
        fs::create_dir_all(&log).expect("a directory");
        self.network.add(name, &log, &log, None);
        self.run(name, &format!("{PRIVATE_PATHS}; {SELECT_VERSIONS}; ip addr add {ip}/24 dev eth0"))
            .expect("the host is set up");
    }

    /// Writes a file in the shared directory.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), format!("{text}\n")).expect("written");
    }

    /// Runs a script, and returns its output.
    ///
    /// # Errors
    /// The script and all that it printed, if it fails.
    pub fn run(&self, host: &str, script: &str) -> Result<String, String> {
        let mut shell = self.network.command(host, Path::new("sh"));
        shell.args(["-ec", &format!("cd; {script}")]).env_clear().env("HOME", self.dir.path());
        shell.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", binary().with_file_name("").display()));
        shell.env("CONFIG", super::source().join("config"));
        shell.env("TEST_PGBIN", postgres::programs().unwrap_or_default());
        shell.env("TEST_REDIS_BIN", std::env::var_os("TEST_REDIS_BIN").unwrap_or_default());
        // Files, because a daemon would keep a pipe open.
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().expect("a file"));
        shell.stdout(files[0].reopen().expect("open")).stderr(files[1].reopen().expect("open"));
        let status = shell.env("LEASEWARD_ADDR", "10.0.0.13:7420").status().expect("a shell");
        let [out, errors] = files.map(|file| fs::read_to_string(file).expect("text"));
        if status.success() { Ok(out.trim().to_owned()) } else { Err(format!("{script}\n{out}{errors}")) }
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn on(&self, host: &str, script: &str) -> String {
        let output = self.run(host, script).unwrap_or_else(|error| panic!("on {host}: {error}"));
        println!("{host}$ {script}\n{output}");
        output
    }

    /// Runs a script on the client.
    pub fn works(&self, script: &str) -> String {
        self.on("client", script)
    }

    /// Repeats a script on the client until it succeeds.
    pub async fn until(&self, script: &str) {
        let mut wait = Wait::start();
        while let Err(error) = self.run("client", script) {
            assert!(wait.again().await, "timed out: {error}");
        }
    }

    /// Waits until a server runs on a machine.
    pub async fn until_running(&self, server: &str, machine: &str) {
        self.until(&format!("leaseward server ls | grep '^{server} .*running *{machine}'")).await;
        self.works("leaseward server ls");
    }

    /// Disconnects a machine, and kills its processes. Its files keep their unsynced writes.
    pub fn power_off(&self, machine: &str) {
        self.network.set_cable(machine, false);
        self.network.kill_all(machine);
    }

    /// Starts a machine with a new boot ID, and without the floating addresses that it had.
    pub fn power_on(&self, machine: &str) {
        self.run(machine, REBOOT).expect("the machine boots");
        self.network.set_cable(machine, true);
        self.start_agent(machine);
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print_logs_of(&self.dir.path().join("log"));
        }
    }
}
