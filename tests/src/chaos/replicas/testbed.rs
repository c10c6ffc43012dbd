//! The machines of a run, and the operations of which the faults are made.
//!
//! Each machine has the database on a disk of its own, which can fill up and loses unsynced writes with the power. The
//! agent's data is elsewhere. Every script has a time limit, because it blocks the run.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::recipes::check::missing;
use crate::recipes::disk::LoopDevice;
use crate::recipes::machines::{ADDRESSES, MACHINES, Machines};
use crate::recipes::replicas::{REDIS, Recipe, Replicas};
use crate::recipes::writer::ConnectionHog;
use crate::signal;

/// Writes must resume within this time. After many crashes in a row, Leaseward delays the next attempt by up to 1 min.
pub(super) const RESUME_WITHIN: Duration = Duration::from_secs(90);

/// The client reconnects after this time without a confirmation.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

const POLL: Duration = Duration::from_millis(250);

/// `archive_command` hangs while its machine has this file.
pub(super) const ARCHIVE_HANGS: &str = "/run/archive-hangs";

/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`: the file system writes nothing more to its device.
const CRASH_DISK: &str =
    "python3 -c 'import fcntl, os, struct; fcntl.ioctl(os.open(\"/srv\", 0), 0x8004587d, struct.pack(\"I\", 2))'";

/// The result of a step. An error says which check or script failed.
pub(super) type Outcome<T = ()> = Result<T, String>;

/// Waits until `holds` returns true.
pub(super) async fn within(limit: Duration, description: &str, mut holds: impl FnMut() -> bool) -> Outcome {
    let began = Instant::now();
    loop {
        let polled = Instant::now();
        if holds() {
            return Ok(());
        }
        if began.elapsed() >= limit {
            return Err(format!("timed out after {limit:?} waiting until {description}"));
        }
        // A poll that starts programs must not take the processors from the cluster.
        sleep(POLL.max(polled.elapsed() * 3)).await;
    }
}

fn index(machine: &str) -> usize {
    MACHINES.iter().position(|name| *name == machine).expect("a machine")
}

/// Quotes an argument for the shell.
fn quote(arg: &str) -> String {
    format!("'{}'", arg.replace('\'', r"'\''"))
}

pub(super) struct Testbed {
    pub(super) replicas: Replicas,
    disks: [LoopDevice; 3],
}

impl Testbed {
    /// Starts the cluster. Reports a skip and returns `None` if it cannot run here.
    pub(super) async fn start(recipe: Recipe) -> Option<Self> {
        let site = Machines::start(&[recipe.program, "python3"], leaseward_core::internal::limits::TTL).await?;
        let disks = MACHINES.map(|machine| LoopDevice::attach(&site, &format!("{machine}.disk"), "3G", &[machine]));
        Some(Self { replicas: Replicas::new(site, recipe, WRITE_TIMEOUT), disks })
    }

    /// Formats the disks, and installs the database.
    pub(super) fn install(&self) -> Outcome {
        for (machine, disk) in MACHINES.into_iter().zip(&self.disks) {
            self.run(machine, &format!("mkfs.ext4 -q -m 0 /dev/{0}; mount /dev/{0} /srv", disk.name()))?;
        }
        if !self.is_redis() {
            // Archiving cannot be turned on without a restart. With little WAL, a small load outruns a standby.
            let archive = format!("archive_command=while test -e {ARCHIVE_HANGS}; do sleep 1; done");
            let settings =
                ["archive_mode=on", &archive, "wal_keep_size=32MB", "min_wal_size=32MB", "max_wal_size=64MB"];
            let arguments = settings.map(|setting| format!(r#", "-c", "{setting}""#)).concat();
            let edit = format!(r#"sed -i 's|"run"|&{arguments}|' postgresql.toml"#);
            self.run("client", &format!("{edit}; grep -q {ARCHIVE_HANGS} postgresql.toml"))?;
        }
        self.replicas.install()
    }

    pub(super) fn is_redis(&self) -> bool {
        self.replicas.recipe == REDIS
    }

    /// Runs a script on a host, and returns its output.
    pub(super) fn run(&self, host: &str, script: &str) -> Outcome<String> {
        let outcome = self.replicas.site.run(host, &format!("timeout 120 sh -ec {}", quote(script)));
        outcome.map_err(|error| format!("a script failed on {host}: {error}"))
    }

    /// Returns the command that sends SQL or a Redis command to the local instance.
    pub(super) fn request(&self, request: &str) -> String {
        if self.is_redis() {
            return format!("REDISCLI_AUTH=secret redis-cli -e {request}");
        }
        format!("runuser -u postgres -- /run/pgbin/psql -XAtq -c {}", quote(request))
    }

    /// Sends SQL or a Redis command to a machine's instance, and returns the result.
    pub(super) fn query(&self, machine: &str, request: &str) -> Outcome<String> {
        self.run(machine, &self.request(request))
    }

    /// Runs `leaseward` on the client.
    pub(super) fn leaseward(&self, arguments: &str) -> Outcome {
        println!("           leaseward {arguments}");
        self.run("client", &format!("leaseward --yes {arguments}")).map(drop)
    }

    pub(super) fn move_to(&self, machine: &str) -> Outcome {
        self.leaseward(&format!("service move {0}-primary --to {0}.{machine}", self.replicas.recipe.name))
    }

    pub(super) fn primary(&self) -> Outcome<&'static str> {
        self.replicas.primary().ok_or_else(|| "no machine has the primary's address".to_owned())
    }

    /// Waits until ten more writes are confirmed.
    pub(super) async fn until_writable(&self) -> Outcome {
        let target_count = self.replicas.client.writes().len() + 10;
        within(RESUME_WITHIN, "writes resume", || self.replicas.client.writes().len() >= target_count).await
    }

    /// Waits until writes resume, and checks that the primary has all that were ever confirmed.
    pub(super) async fn until_intact(&self) -> Outcome {
        self.until_writable().await?;
        let (confirmed, mut stored) = (self.replicas.client.writes(), None);
        within(RESUME_WITHIN, "the primary can be read", || {
            stored = self.replicas.primary().and_then(|machine| Some((machine, self.replicas.stored(machine)?)));
            stored.is_some()
        })
        .await?;

        let (machine, stored) = stored.expect("it was read");
        match &missing(&confirmed, &stored)[..] {
            [] => Ok(()),
            lost => {
                Err(format!("{machine} lost {} of {} confirmed writes, from {}", lost.len(), confirmed.len(), lost[0]))
            }
        }
    }

    /// Cuts the power of these machines at once.
    pub(super) fn power_off(&self, machines: &[&str]) -> Outcome {
        println!("           power off {}", machines.join(", "));
        let site = &self.replicas.site;
        machines.iter().for_each(|machine| site.network.set_cable(machine, false));
        machines.iter().for_each(|machine| site.power_off(machine));
        for machine in machines {
            self.run(machine, &format!("{CRASH_DISK}; umount /srv; ip -4 addr flush dev eth0 dynamic"))?;
        }
        Ok(())
    }

    pub(super) fn power_on(&self, machine: &str) -> Outcome {
        // The mount namespace of a killed server can keep the crashed file system for a moment.
        let disk = self.disks[index(machine)].name();
        self.run(machine, &format!("while test -e /sys/fs/ext4/{disk}; do sleep 0.1; done; mount /dev/{disk} /srv"))?;
        self.replicas.site.power_on(machine);
        Ok(())
    }

    /// Sends a signal to a machine's agent, and waits until it has exited.
    pub(super) async fn stop_agent(&self, machine: &str, stop_signal: Signal) -> Outcome {
        println!("           {} the agent of {machine}", if stop_signal == Signal::KILL { "kill" } else { "stop" });
        let pid: u32 = self.run(machine, "cat /run/agent.pid")?.parse().map_err(|_| "no process ID of the agent")?;
        let is_running = || self.replicas.site.network.processes(machine).contains(&pid);
        if !is_running() {
            return Err(format!("the agent of {machine} has exited by itself"));
        }
        signal(pid, stop_signal);
        within(Duration::from_secs(30), "the agent exits", || !is_running()).await
    }

    /// Sends a signal to all of the database's processes on a machine. Returns whether there were any.
    pub(super) fn signal_database(&self, machine: &str, sig: Signal) -> bool {
        let name = if self.is_redis() { "redis-server\n" } else { "postgres\n" };
        let mut pids = self.replicas.site.network.processes(machine);
        pids.retain(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm == name));
        pids.iter().for_each(|pid| signal(*pid, sig));
        !pids.is_empty()
    }

    /// Drops the packets that a machine receives from the others, if they also match `filter`.
    pub(super) fn cut(&self, machine: &str, filter: &str) -> Outcome {
        println!("           cut {machine} off {filter}");
        let rule = format!("iif eth0 ip saddr {}-{} {filter} drop", ADDRESSES[0], ADDRESSES[2]);
        let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
        self.run(machine, &format!("nft 'table ip cut {{ {chain}; }}'")).map(drop)
    }

    /// Keeps a machine from reaching the other instances. Its agent stays connected.
    pub(super) fn cut_replication(&self, machine: &str) -> Outcome {
        self.cut(machine, &format!("tcp sport {}", self.replicas.recipe.port))
    }

    pub(super) fn reconnect(&self, machine: &str) -> Outcome {
        self.run(machine, "nft delete table ip cut").map(drop)
    }

    /// Takes every connection of a machine's instance.
    pub(super) async fn hog_connections(&self, machine: &str) -> Outcome<ConnectionHog> {
        println!("           take every connection of {machine}");
        let hog =
            ConnectionHog::start(&self.replicas.site.network, ADDRESSES[index(machine)], self.replicas.recipe.port);
        within(RESUME_WITHIN, &format!("{machine} has no free connection"), || hog.is_refused()).await?;
        Ok(hog)
    }
}
