//! PostgreSQL or Redis on three machines, installed by the commands of its guide.
//!
//! A client writes to the primary's address. A probe on each machine writes to the local instance, to show when that
//! instance accepts writes.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::check::missing;
use super::machines::{ADDRESSES, MACHINES, Machines};
use super::writer::{LOCAL, REDIS_PORT, Writer};
use super::{INITDB, source};
use crate::eventually;

/// Short, so that it adds little to a measured outage.
const WRITE_TIMEOUT: Duration = Duration::from_millis(300);

/// A guide, and the scripts that differ between the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recipe {
    /// The name of the server, and the prefix of the service's.
    pub name: &'static str,
    /// A program that must be installed.
    pub program: &'static str,
    /// A file in `docs/how-to`. Its first `sh` block prepares a machine, and the second applies the specs.
    guide: &'static str,
    /// The primary's address.
    pub ip: &'static str,
    /// The port of clients and replicas.
    pub port: u16,
    /// Prepares the first primary for the writers.
    create: &'static str,
    /// Prints the numbers in the local instance.
    read: &'static str,
    /// Kills the database's main process, in the server's context.
    pub crash: &'static str,
    /// A `sed` script that changes a setting in the spec, and a script that finds the new value in the local instance.
    pub change: [&'static str; 2],
}

/// Redis with replicas.
pub const REDIS: Recipe = Recipe {
    name: "redis",
    program: "redis-server",
    guide: "redis.md",
    ip: "10.0.0.62",
    port: REDIS_PORT,
    create: "redis-cli ping | grep NOAUTH",
    read: "timeout 20 redis-cli -e -a secret smembers t",
    crash: "kill -KILL $MAINPID",
    change: ["s/1gb/2g/", "redis-cli -a secret config get maxmemory | grep 2000000000"],
};

/// PostgreSQL with streaming replication.
pub const POSTGRESQL: Recipe = Recipe {
    name: "postgresql",
    program: INITDB,
    guide: "postgresql-replication.md",
    ip: "10.0.0.61",
    port: 5432,
    create: "timeout 60 runuser -u postgres -- psql -c \"alter role postgres password 'secret'; create table t (n int)\"",
    read: "timeout 20 runuser -u postgres -- /run/pgbin/psql -Atc 'table t'",
    crash: "kill -KILL $(head -n 1 $PGDATA/postmaster.pid)",
    change: ["s/8MB/9MB/", "runuser -u postgres -- psql -c 'show work_mem' | grep 9MB"],
};

/// The instances and their clients.
#[derive(Debug)]
pub struct Replicas {
    /// The database.
    pub recipe: Recipe,
    /// Writes to the primary's address.
    pub client: Writer,
    /// Each writes to the instance on its own machine, in the order of [`MACHINES`].
    pub probes: [Writer; 3],
    /// The cluster.
    pub site: Machines,
}

impl Replicas {
    /// Starts the clients, which reconnect when a write takes longer than `time_limit`.
    pub fn new(site: Machines, recipe: Recipe, time_limit: Duration) -> Self {
        let client = Writer::start(&site.network, "client", recipe.ip, recipe.port, time_limit);
        let probes = MACHINES.map(|machine| Writer::start(&site.network, machine, LOCAL, recipe.port, time_limit));
        Self { recipe, client, probes, site }
    }

    /// Returns a new cluster with the data directories on a real disk, or `None` without root or the programs.
    pub async fn on_disk(recipe: Recipe) -> Option<Self> {
        let site = Machines::start(&[recipe.program, "nft"], leaseward_core::internal::limits::TTL).await?;
        for machine in MACHINES {
            site.run(machine, "mount --bind $(mktemp -dp .) /srv; chmod 755 /srv").expect("mounted");
        }
        Some(Self::new(site, recipe, WRITE_TIMEOUT))
    }

    /// Follows the guide.
    ///
    /// # Errors
    /// The step that failed, with its output.
    pub fn install(&self) -> Result<(), String> {
        let guide = source().join("docs/how-to").join(self.recipe.guide);
        let guide = fs::read_to_string(&guide).map_err(|error| format!("{}: {error}", guide.display()))?;
        let blocks: Vec<_> = guide.split("```sh\n").filter_map(|rest| rest.split("```").next()).collect();

        let prepare = blocks[1].replace("/usr/share/leaseward", "$CONFIG");
        for machine in MACHINES {
            // Debian creates this directory at boot.
            self.site.run(machine, &format!("mkdir -m 777 /run/postgresql\n{prepare}"))?;
        }
        self.site.run("client", blocks[2])?;
        self.site.run(self.primary().ok_or("no machine has the address")?, self.recipe.create).map(drop)
    }

    /// Waits until the client has had some more writes acknowledged.
    pub async fn until_writable(&self) {
        let target_count = self.client.writes().len() + 10;
        eventually("writes are acknowledged", async || self.client.writes().len() >= target_count).await;
    }

    /// Waits until all instances replicate and have every acknowledged write.
    pub async fn until_replicated(&self) {
        self.until_writable().await;
        let writes = self.client.writes();
        for machine in MACHINES {
            eventually(&format!("{machine} has every acknowledged write"), async || {
                tokio::time::sleep(Duration::from_millis(100)).await;
                self.stored(machine).is_some_and(|stored| missing(&writes, &stored).is_empty())
            })
            .await;
        }
        eventually("both replicas follow", async || self.followers() == 2).await;
    }

    /// Returns the machine that has the primary's address.
    pub fn primary(&self) -> Option<&'static str> {
        let ip = self.recipe.ip.parse().expect("an address");
        MACHINES.into_iter().find(|machine| self.site.network.has(machine, ip))
    }

    /// Returns the primary's machine, then the others in order of preference.
    pub fn roles(&self) -> Option<[&'static str; 3]> {
        let (primary, mut machines) = (self.primary()?, MACHINES);
        machines.sort_by_key(|machine| *machine != primary);
        Some(machines)
    }

    /// Returns the numbers in a machine's instance, or `None` if it cannot be read.
    pub fn stored(&self, machine: &str) -> Option<BTreeSet<u64>> {
        let text = self.site.run(machine, self.recipe.read).ok()?;
        Some(text.lines().filter_map(|line| line.parse().ok()).collect())
    }

    /// Returns how many replicas follow the primary, according to Leaseward.
    pub fn followers(&self) -> usize {
        let text = self.run_on_any(&format!("leaseward service get {}-primary -o json", self.recipe.name));
        let service: Value = serde_json::from_str(&text).unwrap_or_default();
        service["replicas"].as_array().into_iter().flatten().filter(|replica| replica["phase"] == "following").count()
    }

    /// Returns the cluster's status and events.
    pub fn describe(&self) -> String {
        let explain = format!("leaseward explain service/{}-primary", self.recipe.name);
        self.run_on_any(&format!("leaseward status; leaseward server ls; {explain}; leaseward events --since 1h"))
    }

    /// Returns the last lines of an instance's log, even if its machine has no power.
    pub fn log(&self, machine: &str, lines: usize) -> String {
        let server = format!("{}.{machine}", self.recipe.name);
        let script = format!("leaseward server logs {server} --here --config {machine}.toml --lines {lines}");
        self.site.run(machine, &script).unwrap_or_else(|output| output)
    }

    /// Runs commands against any agent that responds, and returns their output even if they fail.
    fn run_on_any(&self, script: &str) -> String {
        let agents = ADDRESSES.map(|ip| format!("{ip}:7420")).join(",");
        self.site.run("client", &format!("set +e; LEASEWARD_ADDR={agents}; {script}")).unwrap_or_else(|output| output)
    }
}
