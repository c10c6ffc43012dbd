//! Follows the guides for Redis and PostgreSQL replication, then injects faults while a client writes.
//!
//! After each fault, every instance must have every acknowledged write. A probe on each machine also writes to the
//! local instance, and no two probes may succeed at the same time. The outages are printed; they depend on the load.

use leaseward_tests::eventually;
use leaseward_tests::recipes::INITDB;
use leaseward_tests::recipes::check::{longest_outage, two_primaries};
use leaseward_tests::recipes::machines::{MACHINES, Machines};
use leaseward_tests::recipes::replicas::{POSTGRESQL, REDIS, Recipe, Replicas};
use leaseward_tests::recipes::writer::Writer;
use tokio::time::Instant;

/// Runs `fault` with the machines' roles, and checks the invariants once the cluster has recovered.
async fn survive(replicas: &Replicas, description: &str, fault: impl AsyncFnOnce([&'static str; 3])) {
    let began = Instant::now();
    fault(replicas.roles().expect("a machine has the address")).await;
    replicas.until_replicated().await;

    let probes = replicas.probes.each_ref().map(Writer::writes);
    assert!(probes.iter().any(|writes| !writes.is_empty()), "no probe has written");
    assert_eq!(two_primaries(&probes), None, "two instances accepted writes");

    let (gap, took) = (longest_outage(&replicas.client.writes(), began..Instant::now()), began.elapsed());
    println!(
        "{}, {description}: no write for {gap:.2?}; all instances were back after {took:.1?}",
        replicas.recipe.name
    );
}

async fn survive_maintenance(replicas: &Replicas) {
    let Replicas { site, recipe: Recipe { name, change: [edit, is_changed], .. }, .. } = replicas;
    survive(replicas, "planned move", async |[_, target, _]| {
        site.works(&format!("leaseward service move {name}-primary --to {name}.{target} --yes"));
        replicas.until_writable().await;
        assert_eq!(replicas.primary(), Some(target));
    })
    .await;
    survive(replicas, "drain", async |[old, ..]| {
        site.works(&format!("leaseward machine drain {old} -m test --yes"));
        replicas.until_writable().await;
        assert!(replicas.stored(old).is_none(), "the drained instance still runs");
        site.works(&format!("leaseward machine resume {old}"));
    })
    .await;
    survive(replicas, "spec change", async |_| {
        site.works(&format!("sed -i {edit} {name}.toml; leaseward server apply -f {name}.toml --yes"));
        for machine in MACHINES {
            eventually("the setting has changed", async || site.run(machine, is_changed).is_ok()).await;
        }
    })
    .await;
}

async fn survive_failures(replicas: &Replicas) {
    let Replicas { site, recipe: Recipe { name, port, crash, .. }, .. } = replicas;
    survive(replicas, "crash", async |[old, ..]| {
        // The command may die with the server.
        site.run("client", &format!("leaseward server exec {name}.{old} -- sh -c '{crash}'")).ok();
        site.until(&format!("leaseward server ls | grep '^{name}.{old} .*running.* [1-9]$'")).await;
    })
    .await;
    survive(replicas, "power loss", async |[old, stale, current]| {
        let rule = format!("type filter hook input priority 0; iif eth0 tcp sport {port} drop;");
        site.on(stale, &format!("nft 'table ip lag {{ chain input {{ {rule} }}; }}'"));
        replicas.until_writable().await;
        site.power_off(old);
        site.on(stale, "nft delete table ip lag");
        replicas.until_writable().await;
        site.power_on(old);
        assert_eq!(replicas.primary(), Some(current));
    })
    .await;
    // The probe keeps writing to the isolated primary, which therefore diverges.
    survive(replicas, "partition", async |[old, ..]| {
        let rule = "type filter hook input priority 0; iif eth0 ip saddr 10.0.0.11-10.0.0.13 drop;";
        site.on(old, &format!("nft 'table ip cut {{ chain input {{ {rule} }}; }}'"));
        replicas.until_writable().await;
        site.on(old, "nft delete table ip cut");
    })
    .await;
    survive(replicas, "loss of all machines", async |all| {
        all.iter().for_each(|machine| site.power_off(machine));
        all.iter().for_each(|machine| site.power_on(machine));
    })
    .await;
}

/// Prints the cluster's state at the end of a test, and the instances' logs too if it failed.
struct PrintStateOnDrop<'a>(&'a Replicas);

impl Drop for PrintStateOnDrop<'_> {
    fn drop(&mut self) {
        println!("{}", self.0.describe());
        if std::thread::panicking() {
            MACHINES.iter().for_each(|machine| println!("{machine}\n{}", self.0.log(machine, 200)));
        }
    }
}

async fn keeps_acknowledged_writes(recipe: Recipe) {
    let Some(replicas) = Replicas::on_disk(recipe).await else { return };
    let _epilogue = PrintStateOnDrop(&replicas);
    replicas.install().unwrap_or_else(|error| panic!("{error}"));
    replicas.until_replicated().await;
    survive_maintenance(&replicas).await;
    survive_failures(&replicas).await;
}

#[test]
fn redis_hook_handles_rare_situations() {
    leaseward_test_support::only_in_slow_suite!();
    let Some(site) = Machines::client(&["redis-server"]) else { return };
    site.works("\"$CONFIG\"/../tests/hooks/redis-replica");
}

#[test]
fn postgresql_hook_handles_rare_situations() {
    leaseward_test_support::only_in_slow_suite!();
    let Some(site) = Machines::client(&[INITDB]) else { return };
    site.works("\"$CONFIG\"/../tests/hooks/postgresql-replica");
}

/// These keep the default TTL of their guides, because `docs/benchmarks.md` quotes their outages.
mod timed {
    mod heavy {
        use super::super::*;

        #[tokio::test]
        async fn redis_keeps_acknowledged_writes() {
            keeps_acknowledged_writes(REDIS).await;
        }

        #[tokio::test]
        async fn postgresql_keeps_acknowledged_writes() {
            leaseward_test_support::only_in_slow_suite!();
            keeps_acknowledged_writes(POSTGRESQL).await;
        }
    }
}
