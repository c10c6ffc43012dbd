//! Follows the guides for Redis and PostgreSQL replication, then injects faults while a client writes.
//!
//! After each fault, every instance must have every acknowledged write. A probe on each machine also writes to the local
//! instance, and no two probes may succeed at the same time. The outages are printed; they depend on the load.

mod writer;

use std::collections::BTreeSet;

use leaseward_tests::eventually;
use tokio::time::Instant;

use super::INITDB;
use super::machines::{MACHINES, Machines};
use writer::{LOCAL, REDIS_PORT, Writer};

/// A guide, and the scripts that differ between the programs.
struct Recipe {
    name: &'static str,
    /// Its first `sh` block prepares a machine, and the second applies the specs.
    guide: &'static str,
    ip: &'static str,
    port: u16,
    /// Prepares the first primary for the writers.
    create: &'static str,
    /// Prints the numbers in the local instance.
    read: &'static str,
    /// Kills the database's main process, in the server's context.
    crash: &'static str,
    /// A `sed` script that changes a setting in the spec, and a script that finds the new value in the local instance.
    change: [&'static str; 2],
}

const REDIS: Recipe = Recipe {
    name: "redis",
    guide: include_str!("../../../docs/how-to/redis.md"),
    ip: "10.0.0.62",
    port: REDIS_PORT,
    create: "redis-cli ping | grep NOAUTH",
    read: "redis-cli -e -a secret smembers t",
    crash: "kill -KILL $MAINPID",
    change: ["s/1gb/2g/", "redis-cli -a secret config get maxmemory | grep 2000000000"],
};

const POSTGRESQL: Recipe = Recipe {
    name: "postgresql",
    guide: include_str!("../../../docs/how-to/postgresql-replication.md"),
    ip: "10.0.0.61",
    port: 5432,
    create: "timeout 60 runuser -u postgres -- psql -c \"alter role postgres password 'secret'; create table t (n int)\"",
    read: "runuser -u postgres -- /usr/lib/postgresql/15/bin/psql -Atc 'table t'",
    crash: "kill -KILL $(head -n 1 $PGDATA/postmaster.pid)",
    change: ["s/8MB/9MB/", "runuser -u postgres -- psql -c 'show work_mem' | grep 9MB"],
};

/// Puts the data on a real disk, and creates the directory that Debian creates at boot.
const BOOT: &str = "mount --bind $(mktemp -dp .) /srv; chmod 755 /srv; mkdir -m 777 /run/postgresql";

struct Replicas {
    recipe: Recipe,
    client: Writer,
    probes: [Writer; 3],
    site: Machines,
}

impl Replicas {
    fn start(site: Machines, recipe: Recipe) -> Self {
        let client = Writer::start(&site.network, "client", recipe.ip, recipe.port);
        let probes = MACHINES.map(|machine| Writer::start(&site.network, machine, LOCAL, recipe.port));
        let this = Self { recipe, client, probes, site };
        let blocks: Vec<_> = this.recipe.guide.split("```sh\n").filter_map(|rest| rest.split("```").next()).collect();
        for machine in MACHINES {
            this.site.on(machine, &format!("{BOOT}\n{}", blocks[1].replace("/usr/share/leaseward", "$CONFIG")));
        }
        this.site.works(blocks[2]);
        this.site.on(this.primary(), this.recipe.create);
        this
    }

    fn primary(&self) -> &'static str {
        let ip = self.recipe.ip.parse().expect("an address");
        MACHINES.into_iter().find(|machine| self.site.network.has(machine, ip)).expect("a machine has the address")
    }

    /// Returns the primary's machine, then the others in order of preference.
    fn roles(&self) -> [&'static str; 3] {
        let (primary, mut machines) = (self.primary(), MACHINES);
        machines.sort_by_key(|machine| *machine != primary);
        machines
    }

    async fn until_writable(&self) {
        let wanted = self.client.writes().len() + 10;
        eventually("writes are acknowledged", async || self.client.writes().len() >= wanted).await;
    }

    /// Waits until all instances replicate and have every acknowledged write.
    async fn until_replicated(&self) {
        self.until_writable().await;
        let writes = self.client.writes();
        for machine in MACHINES {
            eventually(&format!("{machine} has every acknowledged write"), async || {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                let text = self.site.run(machine, self.recipe.read).unwrap_or_default();
                let stored: BTreeSet<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
                writes.iter().all(|write| stored.contains(&write.number))
            })
            .await;
        }
        let name = self.recipe.name;
        self.site.until(&format!("leaseward explain service/{name}-primary | grep -c 'follows the' | grep -x 2")).await;
    }

    /// Runs `fault` with the machines' roles, and checks the invariants once the cluster has recovered.
    async fn survive(&self, what: &str, fault: impl AsyncFnOnce([&'static str; 3])) {
        let (before, began) = (self.client.writes().len() - 1, Instant::now());
        fault(self.roles()).await;
        self.until_replicated().await;
        self.assert_one_primary();
        let writes = self.client.writes();
        let gaps = writes[before..].windows(2).map(|pair| pair[1].acknowledged - pair[0].acknowledged);
        let (gap, took) = (gaps.max().expect("writes"), began.elapsed());
        println!("{}, {what}: no write for {gap:.2?}; all instances were back after {took:.1?}", self.recipe.name);
    }

    fn assert_one_primary(&self) {
        let mut spans = Vec::new();
        for (probe, machine) in self.probes.iter().zip(MACHINES) {
            for run in probe.writes().chunk_by(|a, b| a.number + 1 == b.number) {
                spans.push((run[0].acknowledged, run[run.len() - 1].sent, machine));
            }
        }
        assert!(!spans.is_empty(), "no probe has written");
        for (index, a) in spans.iter().enumerate() {
            for b in &spans[..index] {
                assert!(a.1 < b.0 || b.1 < a.0, "two instances accepted writes: {a:?} and {b:?}");
            }
        }
    }

    async fn survive_maintenance(&self) {
        let Self { site, recipe: Recipe { name, change: [edit, is_changed], .. }, .. } = self;
        self.survive("planned move", async |[_, target, _]| {
            site.works(&format!("leaseward service move {name}-primary --to {name}.{target} --yes"));
            self.until_writable().await;
            assert_eq!(self.primary(), target);
        })
        .await;
        self.survive("drain", async |[old, ..]| {
            site.works(&format!("leaseward machine drain {old} -m test --yes"));
            self.until_writable().await;
            assert!(site.run(old, self.recipe.read).is_err(), "the drained instance still runs");
            site.works(&format!("leaseward machine resume {old}"));
        })
        .await;
        self.survive("spec change", async |_| {
            site.works(&format!("sed -i {edit} {name}.toml; leaseward server apply -f {name}.toml --yes"));
            for machine in MACHINES {
                eventually("the setting has changed", async || site.run(machine, is_changed).is_ok()).await;
            }
        })
        .await;
    }

    async fn survive_failures(&self) {
        let Self { site, recipe: Recipe { name, port, crash, .. }, .. } = self;
        self.survive("crash", async |[old, ..]| {
            // The command may die with the server.
            site.run("client", &format!("leaseward server exec {name}.{old} -- sh -c '{crash}'")).ok();
            site.until(&format!("leaseward server ls | grep '^{name}.{old} .*running.* [1-9]$'")).await;
        })
        .await;
        self.survive("power loss", async |[old, stale, current]| {
            let rule = format!("type filter hook input priority 0; iif eth0 tcp sport {port} drop;");
            site.on(stale, &format!("nft 'table ip lag {{ chain input {{ {rule} }}; }}'"));
            self.until_writable().await;
            site.power_off(old);
            site.on(stale, "nft delete table ip lag");
            self.until_writable().await;
            site.power_on(old);
            assert_eq!(self.primary(), current);
        })
        .await;
        // The probe keeps writing to the isolated primary, which therefore diverges.
        self.survive("partition", async |[old, ..]| {
            let rule = "type filter hook input priority 0; iif eth0 ip saddr 10.0.0.11-10.0.0.13 drop;";
            site.on(old, &format!("nft 'table ip cut {{ chain input {{ {rule} }}; }}'"));
            self.until_writable().await;
            site.on(old, "nft delete table ip cut");
        })
        .await;
        self.survive("loss of all machines", async |all| {
            all.iter().for_each(|machine| site.power_off(machine));
            all.iter().for_each(|machine| site.power_on(machine));
        })
        .await;
    }
}

impl Drop for Replicas {
    fn drop(&mut self) {
        let name = self.recipe.name;
        let mut script =
            format!("leaseward status || :; leaseward explain service/{name}-primary; leaseward events --since 1h");
        if std::thread::panicking() {
            script += &format!("; for m in m1 m2 m3; do echo $m; leaseward server logs {name}.$m || :; done");
        }
        println!("{}", self.site.run("client", &script).unwrap_or_else(|output| output));
    }
}

async fn keeps_acknowledged_writes(recipe: Recipe, program: &str) {
    let Some(site) = Machines::start(&[program, "nft"]).await else { return };
    let replicas = Replicas::start(site, recipe);
    replicas.until_replicated().await;
    replicas.survive_maintenance().await;
    replicas.survive_failures().await;
}

#[tokio::test]
async fn redis_keeps_acknowledged_writes() {
    keeps_acknowledged_writes(REDIS, "redis-server").await;
}

#[tokio::test]
async fn postgresql_keeps_acknowledged_writes() {
    keeps_acknowledged_writes(POSTGRESQL, INITDB).await;
}

#[test]
fn redis_hook_handles_rare_situations() {
    let Some(site) = Machines::client(&["redis-server"]) else { return };
    site.works("\"$CONFIG\"/../tests/hooks/redis-replica");
}

#[test]
fn postgresql_hook_handles_rare_situations() {
    let Some(site) = Machines::client(&[INITDB]) else { return };
    site.works("\"$CONFIG\"/../tests/hooks/postgresql-replica");
}
