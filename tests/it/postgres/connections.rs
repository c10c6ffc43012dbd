//! URL forms, TLS and passwords.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use leaseward_raft::Database;
use leaseward_raft::postgres::Tables;
use leaseward_state::Code;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::{PASSWORD, Postgres};
use leaseward_tests::{PATIENCE, free_port};

fn database(options: &str) -> Database {
    Database::new(&format!("user=app dbname=postgres connect_timeout=30 {options}")).expect("valid")
}

/// Connects and writes.
async fn attempt(database: Database) -> Result<(), Code> {
    Tables::new(database, PATIENCE).create_schema().await.map_err(|error| {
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
        new old -new | openssl x509 -req -CA ca.pem -CAkey ca.key -out old.pem"#;
    postgres.run("/bin/sh", &["-ec", script]);
    let (dir, port) = (postgres.path("").display().to_string(), postgres.port);
    let check = async |options: &str, works: bool| {
        let options = format!("host=127.0.0.1 port={port} password={PASSWORD} sslmode={}", options.replace("./", &dir));
        assert_eq!(attempt(database(&options)).await.err(), (!works).then_some(Code::DatabaseSetup), "{options}");
    };
    let mut serve = async |name: &str, version: &str, method: &str| {
        postgres.stop();
        postgres.configure(&format!(
            "ssl = on\nssl_cert_file = '../{name}.pem'\nssl_key_file = '../{name}.key'\nssl_ca_file = '../ca.pem'\n\
             ssl_max_protocol_version = 'TLSv{version}'"
        ));
        fs::write(postgres.path("data/pg_hba.conf"), format!("local all postgres trust\nhostssl all app all {method}"))
            .unwrap();
        postgres.start().await;
    };
    check("prefer", true).await;
    check("require", false).await;

    serve("server", "1.3", "scram-sha-256").await;
    check("disable", false).await;
    check("prefer", true).await;
    check("require channel_binding=require", true).await;
    check("require sslrootcert=./other.pem", false).await;
    check("verify-ca sslrootcert=./ca.pem host=localhost", true).await;
    check("verify-full sslrootcert=./ca.pem host=localhost", false).await;
    check("verify-full sslrootcert=./ca.pem", true).await;
    check("verify-full", false).await;

    serve("other", "1.2", "cert").await;
    check("verify-ca sslrootcert=./other.pem", false).await;
    check("verify-ca sslrootcert=./other.pem sslcert=./app.pem sslkey=./app.key", true).await;

    serve("old", "1.3", "scram-sha-256").await;
    check("require", true).await;
}
