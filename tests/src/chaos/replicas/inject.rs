//! Performs each fault, from its beginning until the environment is healthy again.
//!
//! Where Leaseward promises a failover, the fault lasts until writes have resumed, so that its end cannot hide a stall.
//! No fault exceeds the limits that the guides state.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rustix::process::Signal;
use tokio::time::sleep;

use super::faults::Fault;
use super::testbed::{ARCHIVE_HANGS, Outcome, RESUME_WITHIN, Testbed, within};
use crate::recipes::machines::MACHINES;

/// The time after which the Redis guide promises that a write survives the loss of several machines, with a margin.
const REDIS_DURABLE_AFTER: Duration = Duration::from_secs(3);

/// PL/pgSQL makes a savepoint for each block that has an exception handler.
const SAVEPOINTS: &str = "do $$ begin for i in 1..100 loop
    begin insert into t values (0); exception when unique_violation then null; end;
    end loop; perform pg_sleep(600); end $$";

/// Returns SQL that writes `count` rows of 1 kB, and leaves nothing behind.
fn bulk_rows(count: u32) -> String {
    format!("create table bulk as select repeat('x', 1000) from generate_series(1, {count}); drop table bulk")
}

/// Performs one fault.
pub(super) struct Injector<'a> {
    testbed: &'a Testbed,
    random: SmallRng,
    /// The primary's machine when the fault began.
    primary: &'static str,
    /// The other machines, in random order.
    replicas: [&'static str; 2],
    /// The machine whose instance accepted writes without Leaseward's consent.
    pub(super) manually_promoted: Option<&'static str>,
}

impl<'a> Injector<'a> {
    pub(super) fn new(testbed: &'a Testbed, mut random: SmallRng) -> Outcome<Self> {
        let [primary, mut replicas @ ..] = testbed.replicas.roles().ok_or("no machine has the primary's address")?;
        replicas.shuffle(&mut random);
        Ok(Self { testbed, random, primary, replicas, manually_promoted: None })
    }

    pub(super) async fn inject(&mut self, fault: Fault) -> Outcome {
        match fault {
            Fault::PowerPrimary => self.lose(self.primary).await,
            Fault::PowerReplica => self.lose(self.replicas[0]).await,
            Fault::PowerAll => self.lose_all().await,
            Fault::Partition => self.partition().await,
            Fault::CutReplication => self.cut_replication().await,
            Fault::StaleReplica => self.stale_replica().await,
            Fault::Kill => self.kill().await,
            Fault::Freeze => self.freeze().await,
            Fault::Reboot => self.reboot().await,
            Fault::AgentRestart => self.restart_agent().await,
            Fault::Move => self.testbed.move_to(self.replicas[0]),
            Fault::Drain => self.drain().await,
            Fault::DrainReplicas => self.drain_replicas().await,
            Fault::Promote => self.promote().await,
            Fault::Connections => self.exhaust_connections().await,
            Fault::DiskFull => self.fill_disk().await,
            Fault::BulkLoad => self.bulk_load().await,
            Fault::SlowScript => self.slow_script().await,
            Fault::Savepoints => self.savepoints().await,
            Fault::KillBackend => self.kill_backend().await,
            Fault::PausedReplay => self.pause_replay().await,
            Fault::AlterSystem => self.alter_system().await,
            Fault::WaitingCommits => self.waiting_commits().await,
            Fault::CrowdedFailover => self.crowded_failover().await,
            Fault::HangingArchive => self.hang_archive().await,
            Fault::StaleSlot => self.stale_slot().await,
        }
    }

    async fn wait(&mut self, seconds: RangeInclusive<u64>) {
        sleep(Duration::from_millis(self.random.random_range(seconds.start() * 1000..=seconds.end() * 1000))).await;
    }

    /// Chooses the primary's machine two times out of three.
    fn any_machine(&mut self) -> &'static str {
        if self.random.random_ratio(2, 3) { self.primary } else { self.replicas[0] }
    }

    fn some_replicas(&mut self) -> Vec<&'static str> {
        self.replicas[..self.random.random_range(1..=2)].to_vec()
    }

    /// Cuts a machine's power until writes succeed without it.
    async fn lose(&mut self, machine: &str) -> Outcome {
        self.testbed.power_off(&[machine])?;
        self.testbed.until_intact().await?;
        self.wait(0..=12).await;
        self.testbed.power_on(machine)
    }

    async fn lose_all(&mut self) -> Outcome {
        let client = &self.testbed.replicas.client;
        if self.testbed.is_redis() {
            client.set_paused(true);
            sleep(REDIS_DURABLE_AFTER).await;
        }
        self.testbed.power_off(&MACHINES)?;
        client.set_paused(false);

        let mut machines = MACHINES;
        machines.shuffle(&mut self.random);
        for machine in machines {
            self.wait(0..=3).await;
            self.testbed.power_on(machine)?;
        }
        Ok(())
    }

    /// The probe keeps writing to an isolated primary, which therefore diverges.
    async fn partition(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.testbed.cut(machine, "")?;
        self.testbed.until_writable().await?;
        self.wait(0..=15).await;
        self.testbed.reconnect(machine)
    }

    async fn cut_replication(&mut self) -> Outcome {
        let cut = self.some_replicas();
        cut.iter().try_for_each(|machine| self.testbed.cut_replication(machine))?;
        self.wait(5..=20).await;
        if cut.len() == 1 {
            self.testbed.until_writable().await?;
        }
        cut.iter().try_for_each(|machine| self.testbed.reconnect(machine))
    }

    async fn stale_replica(&mut self) -> Outcome {
        self.testbed.cut_replication(self.replicas[0])?;
        self.testbed.until_writable().await?;
        self.wait(0..=15).await;

        self.testbed.power_off(&[self.primary])?;
        self.testbed.reconnect(self.replicas[0])?;
        self.testbed.until_intact().await?;
        self.testbed.power_on(self.primary)
    }

    /// Each kill after the first follows as soon as writes have resumed, and hits the primary of that moment.
    async fn kill(&mut self) -> Outcome {
        let mut machine = self.any_machine();
        for _ in 0..self.random.random_range(2..=4) {
            println!("           kill the database on {machine}");
            if !self.testbed.signal_database(machine, Signal::KILL) {
                return Err(format!("the database does not run on {machine}"));
            }
            self.testbed.until_intact().await?;
            machine = self.testbed.primary()?;
        }
        Ok(())
    }

    async fn freeze(&mut self) -> Outcome {
        println!("           freeze the database on {}", self.primary);
        if !self.testbed.signal_database(self.primary, Signal::STOP) {
            return Err(format!("the database does not run on {}", self.primary));
        }
        self.testbed.until_writable().await?;
        self.testbed.signal_database(self.primary, Signal::CONT);
        Ok(())
    }

    /// Takes the steps of the systemd units.
    async fn reboot(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.testbed.run(machine, "leaseward agent --hand-over --control-socket /run/control")?;
        self.testbed.stop_agent(machine, Signal::TERM).await?;
        self.testbed.run(machine, "sync -f /srv")?;
        self.lose(machine).await
    }

    async fn restart_agent(&mut self) -> Outcome {
        let machine = self.any_machine();
        let stop_signal = if self.random.random_bool(0.5) { Signal::TERM } else { Signal::KILL };
        self.testbed.stop_agent(machine, stop_signal).await?;
        self.wait(0..=2).await;
        self.testbed.replicas.site.start_agent(machine);
        // A session that the new agent did not take over would expire in this time.
        self.wait(4..=6).await;
        Ok(())
    }

    async fn drain(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.testbed.leaseward(&format!("machine drain {machine} -m chaos"))?;
        self.testbed.until_intact().await?;
        self.wait(0..=5).await;
        self.testbed.leaseward(&format!("machine resume {machine}"))
    }

    async fn drain_replicas(&mut self) -> Outcome {
        let [first, last] = self.replicas;
        self.testbed.leaseward(&format!("machine drain {first} -m chaos"))?;
        // This drain must not stop the last replica, so it cannot finish.
        self.testbed.leaseward(&format!("machine drain {last} -m chaos --no-wait"))?;
        self.wait(8..=12).await;
        self.testbed.until_writable().await?;
        [last, first].iter().try_for_each(|machine| self.testbed.leaseward(&format!("machine resume {machine}")))
    }

    /// The promoted instance writes more than the primary, so that it would win by its offset alone.
    async fn promote(&mut self) -> Outcome {
        let machine = self.replicas[0];
        println!("           promote {machine} by hand");
        self.manually_promoted = Some(machine);
        let [promote, write] = match self.testbed.is_redis() {
            true => [
                "replicaof no one",
                "config set min-replicas-to-write 0; export REDISCLI_AUTH=secret; \
                 redis-cli eval \"redis.call('set', 'trial', ('x'):rep(2e6))\" 0; \
                 redis-cli config set min-replicas-to-write 1",
            ],
            false => ["select pg_promote()", &format!("set synchronous_commit = local; {}", bulk_rows(5_000))],
        };
        self.testbed.query(machine, promote)?;
        // Leaseward may already be repairing the instance.
        self.testbed.query(machine, write).ok();

        // The other replica now has the writes that only the promoted one had confirmed.
        self.testbed.until_writable().await?;
        if self.random.random_bool(0.5) {
            self.wait(0..=15).await;
        }
        self.lose(self.primary).await
    }

    async fn exhaust_connections(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        if testbed.is_redis() {
            // The default is more than the harness may open.
            testbed.query(primary, "config set maxclients 50")?;
        }
        let hog = testbed.hog_connections(primary).await?;
        self.wait(10..=20).await;
        drop(hog);

        if testbed.is_redis() {
            let restore = || testbed.query(primary, "config set maxclients 10000").is_ok();
            within(RESUME_WITHIN, "Redis accepts connections", restore).await?;
        }
        Ok(())
    }

    async fn fill_disk(&mut self) -> Outcome {
        let machine = self.any_machine();
        println!("           fill the disk of {machine}");
        let fill =
            "fallocate -l $(df -B1 --output=avail /srv | tail -n 1) /srv/filler || :; cat /dev/zero >>/srv/filler || :";
        self.testbed.run(machine, fill)?;
        if !self.testbed.is_redis() {
            // Small writes would fit in the existing files for a long time. This one fails on a full primary.
            self.testbed.query(self.primary, &bulk_rows(20_000)).ok();
        }
        self.wait(10..=15).await;

        // PostgreSQL's guide promises no failover for a full disk.
        if self.testbed.is_redis() || machine != self.primary {
            self.testbed.until_writable().await?;
        }
        self.testbed.run(machine, "rm /srv/filler").map(drop)
    }

    async fn bulk_load(&mut self) -> Outcome {
        let (testbed, primary, replicas) = (self.testbed, self.primary, self.replicas);
        testbed.run(primary, "tc qdisc add dev eth0 root tbf rate 200mbit burst 256k latency 50ms")?;
        if testbed.is_redis() {
            testbed.run(primary, "redis-benchmark -a secret --dbnum 1 -t set -n 1000 -r 100 -d 100000 -c 2 --csv")?;
            testbed.until_writable().await?;
            testbed.query(primary, "-n 1 flushdb")?;
        } else {
            // A base backup replaces the data directory.
            let directories = || replicas.map(|machine| testbed.run(machine, "stat -c %w /srv/postgresql/data"));
            let before = directories();
            testbed.query(primary, &bulk_rows(150_000))?;
            super::recover(testbed).await?;
            if directories() != before {
                return Err("a connected standby needed a base backup".to_owned());
            }
        }
        testbed.run(primary, "tc qdisc del dev eth0 root").map(drop)
    }

    async fn slow_script(&mut self) -> Outcome {
        let seconds = self.random.random_range(6..=14);
        let script = format!(
            "local stop = redis.call('time')[1] + {seconds}
            repeat for i = 1, 1e6 do end until redis.call('time')[1] + 0 >= stop"
        );
        for _ in 0..2 {
            let machine = self.testbed.primary()?;
            println!("           keep {machine} busy for {seconds} s");
            self.testbed.query(machine, &format!("eval \"{script}\" 0"))?;
            self.testbed.until_writable().await?;
        }
        Ok(())
    }

    async fn savepoints(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        // The power loss ends this client.
        testbed.run(primary, &format!("{} >/dev/null 2>&1 &", testbed.request(SAVEPOINTS)))?;
        let sleepers = "select count(*) from pg_stat_activity where wait_event = 'PgSleep' and backend_xid is not null";
        let is_open = || testbed.query(primary, sleepers).is_ok_and(|count| count != "0");
        within(RESUME_WITHIN, "the transaction has its savepoints", is_open).await?;

        // A standby can restart only from a checkpoint that it has replayed.
        testbed.query(primary, "checkpoint")?;
        self.wait(1..=2).await;
        for machine in self.replicas {
            testbed.query(machine, "checkpoint")?;
        }
        self.lose_all().await
    }

    async fn kill_backend(&mut self) -> Outcome {
        for _ in 0..3 {
            let machine = self.testbed.primary()?;
            println!("           kill a backend on {machine}");
            if self.testbed.query(machine, "copy (select) to program 'kill -KILL $PPID'").is_ok() {
                return Err("the backend survived".to_owned());
            }
            self.testbed.until_intact().await?;
        }
        Ok(())
    }

    async fn pause_replay(&mut self) -> Outcome {
        for machine in self.some_replicas() {
            println!("           pause replay on {machine}");
            self.testbed.query(machine, "select pg_wal_replay_pause()")?;
        }
        self.wait(0..=10).await;
        self.lose(self.primary).await
    }

    /// The limit only ever rises, because lowering it needs an outage.
    async fn alter_system(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        let raised = testbed.query(primary, "select current_setting('max_connections')::int + 10")?;
        testbed.query(primary, &format!("alter system set max_connections = {raised}"))?;

        // The first move restarts the instance, and the second makes its new limit binding for the standbys.
        testbed.move_to(self.replicas[0])?;
        super::recover(testbed).await?;
        testbed.move_to(primary)?;
        testbed.until_writable().await?;
        self.wait(0..=15).await;
        self.lose(primary).await
    }

    /// A backend keeps waiting for a standby after its client has gone.
    async fn waiting_commits(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        let limit = testbed.query(primary, "show max_connections")?;
        self.replicas.iter().try_for_each(|machine| testbed.cut_replication(machine))?;
        let commit = testbed.request("insert into t values (0)");
        testbed.run(primary, &format!("for _ in $(seq {limit}); do timeout 5 {commit} & sleep 0.05; done; wait"))?;

        // After a restart, a standby needs `follow` to succeed.
        for machine in self.replicas {
            testbed.signal_database(machine, Signal::KILL);
        }
        self.replicas.iter().try_for_each(|machine| testbed.reconnect(machine))
    }

    /// The client needs a connection too, so only the address shows that a standby was promoted.
    async fn crowded_failover(&mut self) -> Outcome {
        let (testbed, [a, b]) = (self.testbed, self.replicas);
        let hogs = tokio::try_join!(testbed.hog_connections(a), testbed.hog_connections(b))?;
        testbed.power_off(&[self.primary])?;
        within(RESUME_WITHIN, "a standby is promoted", || testbed.replicas.primary().is_some()).await?;
        drop(hogs);
        testbed.until_intact().await?;
        testbed.power_on(self.primary)
    }

    async fn hang_archive(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        testbed.run(primary, &format!("touch {ARCHIVE_HANGS}"))?;
        testbed.query(primary, "select pg_switch_wal()")?;
        testbed.move_to(self.replicas[0])?;
        testbed.until_writable().await?;
        testbed.run(primary, &format!("rm {ARCHIVE_HANGS}")).map(drop)
    }

    async fn stale_slot(&mut self) -> Outcome {
        let (testbed, primary) = (self.testbed, self.primary);
        testbed.query(primary, "select pg_create_physical_replication_slot('backup', true)")?;
        testbed.move_to(self.replicas[0])?;
        let slots = "select count(*) from pg_replication_slots where slot_name = 'backup'";
        let is_dropped = || testbed.query(primary, slots).is_ok_and(|count| count == "0");
        within(RESUME_WITHIN, &format!("{primary} drops the slot that retains its WAL"), is_dropped).await
    }
}
