//! Applies the files of `config/examples` with the real programs, changing only the paths of the databases.

mod fence;
mod firewall;
mod hooks;
mod replicas;

use leaseward_test_support::tolerated::TTL_LONG;
use leaseward_tests::recipes::INITDB;
use leaseward_tests::recipes::disk::LoopDevice;
use leaseward_tests::recipes::machines::{MACHINES, Machines};

/// Attaches a disk that every machine has as `/dev/mapper/db`.
fn attach_shared_disk(site: &Machines) -> LoopDevice {
    let disk = LoopDevice::attach(site, "disk", "256M", &MACHINES);
    for machine in MACHINES {
        site.on(machine, &format!("ln -s ../{} /dev/mapper/db", disk.name()));
    }
    disk
}

#[tokio::test]
async fn hello_serves_and_moves() {
    let Some(site) = Machines::start(&["python3", "curl"], TTL_LONG).await else { return };
    for (command, machine) in [("apply -f hello.toml", "m1"), ("move hello --to m2", "m2")] {
        site.works(&format!("leaseward server {command} --yes"));
        site.until_running("hello", machine).await;
        site.on(machine, "curl -fsI http://127.0.77.1:8080/");
    }
}

#[tokio::test]
async fn address_follows_a_working_nginx() {
    let Some(site) = Machines::start(&["nginx", "curl"], TTL_LONG).await else { return };
    for machine in ["m1", "m2"] {
        let config = format!("events {{}} http {{ server {{ return 200 {machine}; }} }}");
        site.on(machine, &format!("echo '{config}' >/etc/nginx/nginx.conf; nginx"));
    }
    let served_by = async |machine| {
        site.until_running("address", machine).await;
        site.until(&format!("curl -sm1 http://10.0.0.50/ | grep {machine}")).await;
    };
    site.works("leaseward server apply -f address.toml");
    served_by("m1").await;
    site.on("m1", "nginx -s stop");
    served_by("m2").await;
    assert!(!site.network.has("m1", [10, 0, 0, 50].into()));
    site.on("m1", "nginx");
    site.works("leaseward server failback address --yes");
    served_by("m1").await;
    site.works("leaseward server move address --to m2 --yes");
    site.on("m2", "nginx -s stop");
    served_by("m1").await;
    site.on("m2", "nginx");
    site.power_off("m1");
    served_by("m2").await;
}

#[tokio::test]
async fn database_keeps_committed_rows_and_stops_cleanly() {
    let Some(site) = Machines::start(&[INITDB, "psql", "mkfs.ext4"], TTL_LONG).await else { return };
    let _disk = attach_shared_disk(&site);
    let auth = "--auth-local=peer --auth-host=scram-sha-256";
    site.on("m1", "mkfs.ext4 -q /dev/mapper/db; mkdir -p /srv/db; mount /dev/mapper/db /srv/db");
    site.on("m1", &format!("chown postgres: /srv/db; runuser -u postgres -- {INITDB} {auth} /srv/db/data"));
    site.on("m1", "echo 'host all all 10.0.0.0/24 scram-sha-256' >>/srv/db/data/pg_hba.conf; umount /srv/db");
    site.write("fence", &format!("#!/bin/sh\ntest -e {}/$LEASEWARD_MACHINE.off", site.dir.path().display()));
    for machine in MACHINES {
        site.on(machine, "install fence /etc/leaseward/hooks");
    }
    site.works("leaseward server apply -f database.toml");
    site.until_running("database", "m1").await;
    site.on("m1", "runuser -u postgres -- psql -h /srv/db -c \"alter role postgres password 'secret'\"");
    // As root and over TCP, which is how a spec without `user` and PGHOST runs the hook.
    site.works("PGPASSWORD=secret SERVER_IP=10.0.0.60 /etc/leaseward/hooks/postgresql-ready post_start");
    let psql = "PGPASSWORD=secret psql -h 10.0.0.60 -U postgres -At";
    site.works(&format!("{psql} -c 'create table t as select 1 n'"));

    site.works(&format!("({psql} -c '\\! touch idle; sleep 600') >/dev/null 2>&1 &"));
    site.until("test -e idle").await;
    site.works("leaseward server move database --to m2 --yes");
    site.until_running("database", "m2").await;
    site.works("leaseward server logs database | grep 'database system was shut down at'");
    site.works(&format!("{psql} -c 'insert into t values (2)'"));

    site.power_off("m2");
    // The hosts share a kernel, so undo what the unmount flushes: a lost machine would not have written it.
    site.on("m2", "cp disk lost; umount /srv/db; dd if=lost of=/dev/mapper/db bs=1M conv=fsync; touch m2.off");
    site.until_running("database", "m1").await;
    assert_eq!(site.works(&format!("{psql} -c 'select n from t order by n'")), "1\n2");
}

#[tokio::test]
async fn nginx_serves_the_newest_valid_config() {
    let Some(site) = Machines::start(&["nginx", "curl"], TTL_LONG).await else { return };
    for machine in MACHINES {
        site.on(machine, "mv /etc/nginx/sites-enabled /etc/nginx/sites-enabled.old");
    }
    let (publish, get) = ("leaseward config publish sites --from sites", "curl -sm1 http://10.0.0.70/");
    site.works("mkdir sites; leaseward config policy sites --file nginx-policy.toml");
    site.write("sites/default", r#"server { listen 80; return 200 "one\n"; }"#);
    site.works(&format!("{publish}; leaseward server apply -f nginx.toml"));
    assert_eq!(site.works(get), "one");

    let main_process = || site.works("leaseward server exec nginx -- sh -c 'cut -d\" \" -f1,22 /proc/$MAINPID/stat'");
    let before = main_process();
    site.works(&format!("sed -i s/one/two/ sites/default; {publish}"));
    site.until(&format!("{get} | grep two")).await;

    site.write("sites/broken", "nonsense;");
    site.works(&format!("! {publish} >refused 2>&1"));
    site.works("grep 'unknown directive' refused; leaseward wait config/sites=synced@4");
    for machine in MACHINES {
        assert_eq!(site.on(machine, "ls /etc/nginx/sites-enabled"), "default");
    }
    site.until(&format!("{get} | grep two")).await;
    assert_eq!(main_process(), before, "a reload keeps the PID and the start time");

    site.power_off("m1");
    site.until_running("nginx", "m2").await;
    site.until(&format!("{get} | grep two")).await;
    site.works("leaseward server stop nginx --yes; leaseward events | grep 'nginx stopped on m2: exit 0'");
}

#[tokio::test]
async fn group_moves_together_and_in_order() {
    let Some(site) = Machines::start(&["/usr/bin/python3", "haproxy", "curl"], TTL_LONG).await else { return };
    for machine in MACHINES {
        site.on(machine, &format!("cp proxy.cfg /etc/haproxy; mkdir /srv/www; echo {machine} >/srv/www/index.html"));
    }
    let served_by = async |machine| {
        site.until_running("proxy", machine).await;
        site.until(&format!("curl -sm1 http://10.0.0.80/ | grep -x {machine}")).await;
    };
    site.works("leaseward server apply -f backend.toml -f proxy.toml");
    served_by("m1").await;
    site.works("leaseward server move proxy --to m2 --yes");
    served_by("m2").await;
    site.power_off("m2");
    served_by("m1").await;

    let events = site.works("leaseward events");
    let mut lines = events.lines();
    for step in [
        "proxy stopped on m1",
        "backend on m1: stopping",
        "backend on m2: running",
        "proxy assigned to m2",
        "backend on m1: running",
        "proxy assigned to m1",
    ] {
        assert!(lines.any(|line| line.contains(step)), "`{step}` is missing or out of order");
    }
}
