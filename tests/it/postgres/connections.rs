//! URL forms, TLS and passwords.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use leaseward_raft::Database;
use leaseward_raft::postgres::Tables;
use leaseward_raft::postgres::internal::{certificate_expiry, survey};
use leaseward_state::Code;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::{PASSWORD, Postgres};
use leaseward_tests::{WAIT_MAX, eventually, free_port, signal};

fn database(options: &str) -> Database {
    Database::new(&format!("user=app dbname=postgres connect_timeout=30 {options}")).expect("valid")
}

/// Connects and writes.
async fn attempt(database: Database) -> Result<(), Code> {
    Tables::new(database, WAIT_MAX).create_schema().await.map_err(|error| {
        println!("{error}");
        assert!(!format!("{error:?}").contains(PASSWORD));
        error.code()
    })
}

#[tokio::test]
async fn the_primary_is_found_behind_silent_dead_and_standby_hosts() {
    let Some(postgres) = Postgres::new().await else { return };
    let (mut standby, silent) = (postgres.copy(true), TcpListener::bind("127.0.0.1:0").unwrap());
    standby.start().await;
    let at = |ports: &[u16]| {
        let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        attempt(
            Database::new(&format!("postgresql://app:{PASSWORD}@{}/postgres?connect_timeout=30", hosts.join(",")))
                .unwrap(),
        )
    };
    assert_eq!(at(&[free_port(), standby.port]).await, Err(Code::DatabaseUnavailable));
    assert_eq!(at(&[silent.local_addr().unwrap().port(), free_port(), standby.port, postgres.port]).await, Ok(()));

    let mut primary = Database::new(&format!("{}?connect_timeout=30", postgres.url())).unwrap();
    eventually("the standby is noticed", async || warns(&primary, "switchover").await).await;
    primary.lossless_failover = true;
    assert!(!warns(&primary, "switchover").await);
}

async fn warns(database: &Database, text: &str) -> bool {
    survey(&mut Tables::new(database.clone(), WAIT_MAX)).await.expect("surveyed").concat().contains(text)
}

#[tokio::test]
async fn aurora_is_named_as_unsupported() {
    let Some(postgres) = Postgres::new().await else { return };
    let database = database(&format!("host=localhost port={} password={PASSWORD}", postgres.port));
    assert!(!warns(&database, "Aurora").await && !warns(&database, "switchover").await);
    postgres.sql("CREATE FUNCTION aurora_version() RETURNS int AS 'SELECT 15' LANGUAGE sql").await;
    assert!(warns(&database, "Aurora").await);
    postgres.sql("REVOKE ALL ON FUNCTION pg_current_wal_lsn FROM PUBLIC").await;
    assert!(Tables::new(database, WAIT_MAX).create_schema().await.unwrap_err().to_string().contains("Aurora"));
}

#[tokio::test]
async fn an_idle_connection_that_went_silent_is_replaced() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut tables = Tables::new(Database::new(&format!("{}?connect_timeout=10", postgres.url())).unwrap(), WAIT_MAX);
    tables.create_schema().await.unwrap();
    let process = postgres.sql("SELECT pid FROM pg_stat_activity WHERE usename = 'app'").await;
    signal(process.parse().unwrap(), rustix::process::Signal::STOP);
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert_eq!(tables.head().await, Ok(None));
}

#[tokio::test]
async fn passwords_come_from_files() {
    let Some(postgres) = Postgres::new().await else { return };
    let (file, socket) =
        (postgres.path("password"), format!("host={} port={}", postgres.path("").display(), postgres.port));
    let from_file = database(&socket).password_file(&file);
    assert_eq!(attempt(from_file.clone()).await, Err(Code::DatabaseSetup));
    for (text, outcome) in
        [(format!("{PASSWORD}x"), Err(Code::DatabaseSetup)), (format!("\u{feff}{PASSWORD}\r\n"), Ok(()))]
    {
        fs::write(&file, text).unwrap();
        assert_eq!(attempt(from_file.clone()).await, outcome);
    }
    for (user, outcome) in [("other", Err(Code::DatabaseSetup)), ("app", Ok(()))] {
        fs::write(&file, format!("localhost:*:postgres:{user}:{PASSWORD}\n")).unwrap();
        assert_eq!(attempt(database(&format!("{socket} passfile={}", file.display()))).await, outcome);
    }
}

#[tokio::test]
async fn each_sslmode_verifies_what_it_promises() {
    if !Path::new("/usr/bin/openssl").exists() {
        return left_out!("openssl is not installed");
    }
    let Some(mut postgres) = Postgres::new().await else { return };
    let script = r#"
        new() { n=$1; shift; openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$n -keyout $n.key "$@"; }
        new ca -x509 -out ca.pem; new other -x509 -out other.pem
        for n in server app; do
            new $n -x509 -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 -out $n.pem
        done
        new old -new | openssl x509 -req -CA ca.pem -CAkey ca.key -out old.pem
        openssl req -new -key app.key -subj /CN=app | openssl x509 -req -CA ca.pem -CAkey ca.key -out old-app.pem
        new limited -x509 -addext 'nameConstraints=permitted;DNS:example.org' -out limited.pem
        leaf() { n=$1 ca=$2; shift 2; new $n -x509 -CA $ca.pem -CAkey $ca.key -addext basicConstraints=CA:FALSE -out $n.pem "$@"; }
        leaf db.test ca -days 90; leaf out.test limited
        leaf named ca -addext 'subjectAltName=DNS:*.test,DNS:127.0.0.1'"#;
    postgres.run("/bin/sh", &["-ec", script]);
    let (dir, port) = (postgres.path("").display().to_string(), postgres.port);
    let full = |options: &str| {
        format!(
            "host=127.0.0.1 hostaddr=127.0.0.1 port={port} password={PASSWORD} sslmode={}",
            options.replace("./", &dir)
        )
    };
    let psql = postgres.command("psql").get_program().to_owned();
    let check = async |options: &str, works: bool| {
        let options = full(options);
        assert_eq!(attempt(database(&options)).await.err(), (!works).then_some(Code::DatabaseSetup), "{options}");
        let mut psql = std::process::Command::new(&psql);
        psql.env_clear().env("HOME", &dir).args(["-Xwc", "", &format!("user=app dbname=postgres {options}")]);
        assert_eq!(psql.output().unwrap().status.success(), works, "psql differs: {options}");
    };
    let mut serve = async |name: &str, version: &str, access: &str| {
        postgres.stop();
        postgres.configure(&format!(
            "ssl = on\nssl_cert_file = '../{name}.pem'\nssl_key_file = '../{name}.key'\nssl_ca_file = '../ca.pem'\n\
             ssl_max_protocol_version = 'TLSv{version}'"
        ));
        fs::write(postgres.path("data/pg_hba.conf"), format!("local all postgres trust\n{access}")).unwrap();
        postgres.start().await;
    };
    let scram = "hostssl all app all scram-sha-256";
    check("disable sslrootcert=./missing keepalives_count=3 tcp_user_timeout=30000", true).await;
    check("prefer", true).await;
    check("require", false).await;

    serve("server", "1.3", scram).await;
    check("disable", false).await;
    check("allow", true).await;
    check("require sslsni=0 ssl_max_protocol_version=TLSv1.2", true).await;
    check("prefer", true).await;
    check("require channel_binding=require", true).await;
    check("require sslrootcert=./other.pem", false).await;
    check("verify-ca sslrootcert=./ca.pem host=localhost", true).await;
    check("verify-full sslrootcert=./ca.pem host=localhost", false).await;
    check("verify-full sslrootcert=./ca.pem", true).await;
    check("verify-full", false).await;

    serve("other", "1.2", "hostssl all app all cert").await;
    check("verify-ca sslrootcert=./other.pem", false).await;
    check("verify-ca sslrootcert=./other.pem sslcert=./app.pem sslkey=./app.key", true).await;
    check("require sslcert=./old-app.pem sslkey=./app.key", true).await;
    check("require sslcert=./app.pem sslkey=./ca.key", false).await;

    serve("server", "1.2", "host all app all scram-sha-256").await;
    check("require ssl_min_protocol_version=TLSv1.3", false).await;
    check("prefer ssl_min_protocol_version=TLSv1.3", true).await;
    serve("server", "1.3", "hostnossl all app all scram-sha-256").await;
    check("prefer", true).await;
    check("require", false).await;

    serve("named", "1.3", scram).await;
    for (host, works) in [("named", false), ("a.test", true), ("a.b.test", false), ("127.0.0.1", true)] {
        check(&format!("verify-full sslrootcert=./ca.pem host={host}"), works).await;
    }
    serve("out.test", "1.3", scram).await;
    check("verify-full sslrootcert=./limited.pem host=out.test", false).await;
    serve("db.test", "1.3", scram).await;
    check("verify-full sslrootcert=./ca.pem host=DB.test", true).await;
    check("verify-full sslrootcert=./ca.pem", false).await;
    let verified = database(&full("verify-ca sslrootcert=./ca.pem"));
    attempt(verified.clone()).await.unwrap();
    let left = certificate_expiry(&verified).unwrap().0 - leaseward_raft::runtime::clock::wall_millis();
    assert_eq!(left / 86_400_000, 29, "the CA expires first");

    serve("old", "1.3", scram).await;
    check("require", true).await;
    // Newer releases of OpenSSL create version 3.
    if let Err(error) = Tables::new(verified, WAIT_MAX).head().await {
        assert!(error.to_string().contains("version 1"), "{error}");
    }
}
