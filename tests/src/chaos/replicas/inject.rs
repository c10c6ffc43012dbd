//! Performs each fault, from its beginning until the environment is healthy again.
//!
//! Where Leaseward promises a failover, the fault lasts until writes have resumed, so that its end cannot hide a stall.
//! No fault exceeds the limits that the guides state.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rustix::process::Signal;
use tokio::time::sleep;

use super::bench::{ARCHIVE_HANGS, Bench, Outcome, RESUME_WITHIN, within};
use super::faults::Fault;
use crate::recipes::machines::MACHINES;

/// The time after which the Redis guide promises that a write survives the loss of several machines, with a margin.
const REDIS_DURABLE_AFTER: Duration = Duration::from_secs(3);

/// PL/pgSQL makes a savepoint for each block that has an exception handler.
const SAVEPOINTS: &str = "do $$ begin for i in 1..100 loop
    begin insert into t values (0); exception when unique_violation then null; end;
    end loop; perform pg_sleep(600); end $$";

/// Returns SQL that writes so many rows of 1 kB, and leaves nothing behind.
fn bulk_rows(count: u32) -> String {
    format!("create table bulk as select repeat('x', 1000) from generate_series(1, {count}); drop table bulk")
}

/// Performs one fault.
pub(super) struct Injector<'a> {
    bench: &'a Bench,
    random: SmallRng,
    /// The primary's machine when the fault began.
    primary: &'static str,
    /// The other machines, in random order.
    replicas: [&'static str; 2],
    /// The machine whose instance accepted writes without Leaseward's consent.
    pub(super) promoted_by_hand: Option<&'static str>,
}

impl<'a> Injector<'a> {
    pub(super) fn new(bench: &'a Bench, mut random: SmallRng) -> Outcome<Self> {
        let [primary, mut replicas @ ..] = bench.replicas.roles().ok_or("no machine has the primary's address")?;
        replicas.shuffle(&mut random);
        Ok(Self { bench, random, primary, replicas, promoted_by_hand: None })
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
            Fault::Move => self.bench.move_to(self.replicas[0]),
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
        sleep(Duration::from_millis(self.random.gen_range(seconds.start() * 1000..=seconds.end() * 1000))).await;
    }

    /// Chooses the primary's machine two times out of three.
    fn any_machine(&mut self) -> &'static str {
        if self.random.gen_ratio(2, 3) { self.primary } else { self.replicas[0] }
    }

    fn some_replicas(&mut self) -> Vec<&'static str> {
        self.replicas[..self.random.gen_range(1..=2)].to_vec()
    }

    /// Cuts a machine's power until writes succeed without it.
    async fn lose(&mut self, machine: &str) -> Outcome {
        self.bench.power_off(&[machine])?;
        self.bench.until_intact().await?;
        self.wait(0..=12).await;
        self.bench.power_on(machine)
    }

    async fn lose_all(&mut self) -> Outcome {
        let client = &self.bench.replicas.client;
        if self.bench.is_redis() {
            client.set_paused(true);
            sleep(REDIS_DURABLE_AFTER).await;
        }
        self.bench.power_off(&MACHINES)?;
        client.set_paused(false);

        let mut machines = MACHINES;
        machines.shuffle(&mut self.random);
        for machine in machines {
            self.wait(0..=3).await;
            self.bench.power_on(machine)?;
        }
        Ok(())
    }

    /// The probe keeps writing to an isolated primary, which therefore diverges.
    async fn partition(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.bench.cut(machine, "")?;
        self.bench.until_writable().await?;
        self.wait(0..=15).await;
        self.bench.reconnect(machine)
    }

    async fn cut_replication(&mut self) -> Outcome {
        let cut = self.some_replicas();
        cut.iter().try_for_each(|machine| self.bench.cut_replication(machine))?;
        self.wait(5..=20).await;
        if cut.len() == 1 {
            self.bench.until_writable().await?;
        }
        cut.iter().try_for_each(|machine| self.bench.reconnect(machine))
    }

    async fn stale_replica(&mut self) -> Outcome {
        self.bench.cut_replication(self.replicas[0])?;
        self.bench.until_writable().await?;
        self.wait(0..=15).await;

        self.bench.power_off(&[self.primary])?;
        self.bench.reconnect(self.replicas[0])?;
        self.bench.until_intact().await?;
        self.bench.power_on(self.primary)
    }

    /// Each kill after the first follows as soon as writes have resumed, and hits the primary of that moment.
    async fn kill(&mut self) -> Outcome {
        let mut machine = self.any_machine();
        for _ in 0..self.random.gen_range(2..=4) {
            println!("           kill the database on {machine}");
            if !self.bench.signal_database(machine, Signal::KILL) {
                return Err(format!("the database does not run on {machine}"));
            }
            self.bench.until_intact().await?;
            machine = self.bench.primary()?;
        }
        Ok(())
    }

    async fn freeze(&mut self) -> Outcome {
        println!("           freeze the database on {}", self.primary);
        if !self.bench.signal_database(self.primary, Signal::STOP) {
            return Err(format!("the database does not run on {}", self.primary));
        }
        self.bench.until_writable().await?;
        self.bench.signal_database(self.primary, Signal::CONT);
        Ok(())
    }

    /// Takes the steps of the systemd units.
    async fn reboot(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.bench.run(machine, "leaseward agent --hand-over --control-socket /run/control")?;
        self.bench.stop_agent(machine, Signal::TERM).await?;
        self.bench.run(machine, "sync -f /srv")?;
        self.lose(machine).await
    }

    async fn restart_agent(&mut self) -> Outcome {
        let machine = self.any_machine();
        let how = if self.random.gen_bool(0.5) { Signal::TERM } else { Signal::KILL };
        self.bench.stop_agent(machine, how).await?;
        self.wait(0..=2).await;
        self.bench.replicas.site.start_agent(machine);
        // A session that the new agent did not take over would expire in this time.
        self.wait(4..=6).await;
        Ok(())
    }

    async fn drain(&mut self) -> Outcome {
        let machine = self.any_machine();
        self.bench.leaseward(&format!("machine drain {machine} -m chaos"))?;
        self.bench.until_intact().await?;
        self.wait(0..=5).await;
        self.bench.leaseward(&format!("machine resume {machine}"))
    }

    async fn drain_replicas(&mut self) -> Outcome {
        let [first, last] = self.replicas;
        self.bench.leaseward(&format!("machine drain {first} -m chaos"))?;
        // This drain must not stop the last replica, so it cannot finish.
        self.bench.leaseward(&format!("machine drain {last} -m chaos --no-wait"))?;
        self.wait(8..=12).await;
        self.bench.until_writable().await?;
        [last, first].iter().try_for_each(|machine| self.bench.leaseward(&format!("machine resume {machine}")))
    }

    /// The promoted instance writes more than the primary, so that it would win by its offset alone.
    async fn promote(&mut self) -> Outcome {
        let machine = self.replicas[0];
        println!("           promote {machine} by hand");
        self.promoted_by_hand = Some(machine);
        let [promote, write] = match self.bench.is_redis() {
            true => ["replicaof no one", "eval \"redis.call('set', 'trial', ('x'):rep(2e6))\" 0"],
            false => ["select pg_promote()", &format!("set synchronous_commit = local; {}", bulk_rows(5_000))],
        };
        self.bench.query(machine, promote)?;
        // Leaseward may already be repairing the instance.
        self.bench.query(machine, write).ok();

        // The other replica now has the writes that only the promoted one had confirmed.
        self.bench.until_writable().await?;
        if self.random.gen_bool(0.5) {
            self.wait(0..=15).await;
        }
        self.lose(self.primary).await
    }

    async fn exhaust_connections(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        if bench.is_redis() {
            // The default is more than the harness may open.
            bench.query(primary, "config set maxclients 50")?;
        }
        let crowd = bench.crowd(primary).await?;
        self.wait(10..=20).await;
        drop(crowd);

        if bench.is_redis() {
            let restore = || bench.query(primary, "config set maxclients 10000").is_ok();
            within(RESUME_WITHIN, "Redis accepts connections", restore).await?;
        }
        Ok(())
    }

    async fn fill_disk(&mut self) -> Outcome {
        let machine = self.any_machine();
        println!("           fill the disk of {machine}");
        let fill =
            "fallocate -l $(df -B1 --output=avail /srv | tail -n 1) /srv/filler || :; cat /dev/zero >>/srv/filler || :";
        self.bench.run(machine, fill)?;
        if !self.bench.is_redis() {
            // Small writes would fit in the existing files for a long time. This one fails on a full primary.
            self.bench.query(self.primary, &bulk_rows(20_000)).ok();
        }
        self.wait(10..=15).await;

        // PostgreSQL's guide promises no failover for a full disk.
        if self.bench.is_redis() || machine != self.primary {
            self.bench.until_writable().await?;
        }
        self.bench.run(machine, "rm /srv/filler").map(drop)
    }

    async fn bulk_load(&mut self) -> Outcome {
        let (bench, primary, replicas) = (self.bench, self.primary, self.replicas);
        bench.run(primary, "tc qdisc add dev eth0 root tbf rate 200mbit burst 256k latency 50ms")?;
        if bench.is_redis() {
            bench.run(primary, "redis-benchmark -a secret --dbnum 1 -t set -n 1000 -r 100 -d 100000 -c 2 --csv")?;
            bench.until_writable().await?;
            bench.query(primary, "-n 1 flushdb")?;
        } else {
            // A base backup replaces the data directory.
            let directories = || replicas.map(|machine| bench.run(machine, "stat -c %w /srv/postgresql/data"));
            let before = directories();
            bench.query(primary, &bulk_rows(150_000))?;
            super::recover(bench).await?;
            if directories() != before {
                return Err("a connected standby needed a base backup".to_owned());
            }
        }
        bench.run(primary, "tc qdisc del dev eth0 root").map(drop)
    }

    async fn slow_script(&mut self) -> Outcome {
        let seconds = self.random.gen_range(6..=14);
        let script = format!(
            "local stop = redis.call('time')[1] + {seconds}
            repeat for i = 1, 1e6 do end until redis.call('time')[1] + 0 >= stop"
        );
        for _ in 0..2 {
            let machine = self.bench.primary()?;
            println!("           keep {machine} busy for {seconds} s");
            self.bench.query(machine, &format!("eval \"{script}\" 0"))?;
            self.bench.until_writable().await?;
        }
        Ok(())
    }

    async fn savepoints(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        // The power loss ends this client.
        bench.run(primary, &format!("{} >/dev/null 2>&1 &", bench.request(SAVEPOINTS)))?;
        let sleepers = "select count(*) from pg_stat_activity where wait_event = 'PgSleep' and backend_xid is not null";
        let is_open = || bench.query(primary, sleepers).is_ok_and(|count| count != "0");
        within(RESUME_WITHIN, "the transaction has its savepoints", is_open).await?;

        // A standby can restart only from a checkpoint that it has replayed.
        bench.query(primary, "checkpoint")?;
        self.wait(1..=2).await;
        for machine in self.replicas {
            bench.query(machine, "checkpoint")?;
        }
        self.lose_all().await
    }

    async fn kill_backend(&mut self) -> Outcome {
        for _ in 0..3 {
            let machine = self.bench.primary()?;
            println!("           kill a backend on {machine}");
            if self.bench.query(machine, "copy (select) to program 'kill -KILL $PPID'").is_ok() {
                return Err("the backend survived".to_owned());
            }
            self.bench.until_intact().await?;
        }
        Ok(())
    }

    async fn pause_replay(&mut self) -> Outcome {
        for machine in self.some_replicas() {
            println!("           pause replay on {machine}");
            self.bench.query(machine, "select pg_wal_replay_pause()")?;
        }
        self.wait(0..=10).await;
        self.lose(self.primary).await
    }

    /// The limit only ever rises, because lowering it needs an outage.
    async fn alter_system(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        let raised = bench.query(primary, "select current_setting('max_connections')::int + 10")?;
        bench.query(primary, &format!("alter system set max_connections = {raised}"))?;

        // The first move restarts the instance, and the second makes its new limit binding for the standbys.
        bench.move_to(self.replicas[0])?;
        super::recover(bench).await?;
        bench.move_to(primary)?;
        bench.until_writable().await?;
        self.wait(0..=15).await;
        self.lose(primary).await
    }

    /// A backend keeps waiting for a standby after its client has gone.
    async fn waiting_commits(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        let limit = bench.query(primary, "show max_connections")?;
        self.replicas.iter().try_for_each(|machine| bench.cut_replication(machine))?;
        let commit = bench.request("insert into t values (0)");
        bench.run(primary, &format!("for _ in $(seq {limit}); do timeout 5 {commit} & sleep 0.05; done; wait"))?;

        // After a restart, a standby needs `follow` to succeed.
        for machine in self.replicas {
            bench.signal_database(machine, Signal::KILL);
        }
        self.replicas.iter().try_for_each(|machine| bench.reconnect(machine))
    }

    /// The client needs a connection too, so only the address shows that a standby was promoted.
    async fn crowded_failover(&mut self) -> Outcome {
        let (bench, [a, b]) = (self.bench, self.replicas);
        let crowds = tokio::try_join!(bench.crowd(a), bench.crowd(b))?;
        bench.power_off(&[self.primary])?;
        within(RESUME_WITHIN, "a standby is promoted", || bench.replicas.primary().is_some()).await?;
        drop(crowds);
        bench.until_intact().await?;
        bench.power_on(self.primary)
    }

    async fn hang_archive(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        bench.run(primary, &format!("touch {ARCHIVE_HANGS}"))?;
        bench.query(primary, "select pg_switch_wal()")?;
        bench.move_to(self.replicas[0])?;
        bench.until_writable().await?;
        bench.run(primary, &format!("rm {ARCHIVE_HANGS}")).map(drop)
    }

    async fn stale_slot(&mut self) -> Outcome {
        let (bench, primary) = (self.bench, self.primary);
        bench.query(primary, "select pg_create_physical_replication_slot('backup', true)")?;
        bench.move_to(self.replicas[0])?;
        let slots = "select count(*) from pg_replication_slots where slot_name = 'backup'";
        let is_dropped = || bench.query(primary, slots).is_ok_and(|count| count == "0");
        within(RESUME_WITHIN, &format!("{primary} drops the slot that retains its WAL"), is_dropped).await
    }
}
