//! URL forms, TLS and passwords.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use leaseward_raft::net::wire::{MemberChange, RpcRequest, RpcResponse};
use leaseward_raft::postgres::{Tables, certificate_expiry, survey};
use leaseward_raft::{Database, Replica, Settings, Start, StartOptions};
use leaseward_state::feature::{FEATURE_LEVEL, SAFE_DEFAULTS};
use leaseward_state::propose::Propose as _;
use leaseward_state::{Code, Command};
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

/// Linux connects this address to loopback, but it is no loopback address.
const REMOTE: &str = "0.0.0.0";

/// Creates the self-signed certificate `own` for another name, `old` of X.509 version 1, and `signed` from `ca`.
fn create_certificates(postgres: &Postgres) -> bool {
    if !Path::new("/usr/bin/openssl").exists() {
        left_out!("openssl is not installed");
        return false;
    }
    let script = r#"
        new() { n=$1; shift; openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$n -keyout $n.key "$@"; }
        new own -x509 -out own.pem; new ca -x509 -out ca.pem
        new old -new | openssl x509 -req -signkey old.key -out old.pem
        new signed -x509 -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -out signed.pem"#;
    postgres.run("/bin/sh", &["-ec", script]);
    true
}

/// Restarts the server with a certificate, or without TLS, and with one method of authentication.
async fn serve(postgres: &mut Postgres, certificate: Option<&str>, access: &str) {
    postgres.stop();
    let tls = |name| format!("ssl = on\nssl_cert_file = '../{name}.pem'\nssl_key_file = '../{name}.key'");
    postgres.configure(&certificate.map_or_else(|| "ssl = off".to_owned(), tls));
    fs::write(postgres.path("data/pg_hba.conf"), format!("local all postgres trust\n{access}")).unwrap();
    postgres.start().await;
}

#[tokio::test]
async fn a_remote_server_must_prove_itself_unless_the_url_has_an_sslmode() {
    let Some(mut postgres) = Postgres::new().await.filter(create_certificates) else { return };
    let root = format!("sslrootcert={}", postgres.path("ca.pem").display());
    let named = format!("{root} host=signed");
    let (scram, cleartext) = ("host all app all scram-sha-256", "host all app all password");
    let cases: [(_, _, &[(&str, &str)]); _] = [
        (None, scram, &[("", "does not support TLS"), ("sslmode=prefer", ""), ("hostaddr=127.0.0.1", "")]),
        (Some("own"), scram, &[("", ""), ("password=x", "password authentication"), (&root, "CA:TRUE")]),
        (Some("old"), scram, &[("", ""), ("ssl_max_protocol_version=TLSv1.2", ""), ("channel_binding=disable", "ssl")]),
        (Some("own"), "hostnossl all app all scram-sha-256", &[("", "pg_hba.conf")]),
        (Some("own"), "host all app all trust", &[("", "channel binding")]),
        (Some("signed"), cleartext, &[("", "not trusted"), (&root, "not for db"), (&named, "")]),
    ];
    for (certificate, access, attempts) in cases {
        serve(&mut postgres, certificate, access).await;
        for (options, cause) in attempts {
            let all = format!("host=db hostaddr={REMOTE} port={} password={PASSWORD} {options}", postgres.port);
            match Tables::new(database(&all), WAIT_MAX).head().await {
                Ok(_) => assert_eq!(*cause, "", "{certificate:?}, {access}, {options}"),
                Err(error) => {
                    assert!(!cause.is_empty() && error.to_string().contains(cause), "{access}, {options}: {error}");
                    assert_eq!(error.code(), Code::DatabaseSetup);
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgraded_node_uses_plaintext_until_the_database_has_tls_and_never_again() {
    let Some(mut postgres) = Postgres::new().await.filter(create_certificates) else { return };
    let (dir, url) = (tempfile::tempdir().unwrap(), postgres.url().replace("127.0.0.1", REMOTE));
    let address = ([127, 0, 0, 1], free_port()).into();
    let start = async |query: &str, feature_level| {
        let (mut settings, mut options) = (Settings::new("n1", dir.path(), address), StartOptions::default());
        (settings.feature_level, options.database) = (feature_level, Database::new(&format!("{url}{query}")).ok());
        Replica::start(settings, Start::Bootstrap, options).await
    };
    let commits = async |node: &Replica| {
        let open = || Command::OpenSession { name: "a".into(), ttl_ms: 60_000 }.into();
        eventually("a write commits", async || node.propose(open()).await.is_ok()).await;
    };
    let finish = async |node: &Replica| node.ask_self(RpcRequest::Members(MemberChange::FinishUpgrade)).await;
    assert_eq!(start("", FEATURE_LEVEL).await.err().unwrap().code(), Code::DatabaseSetup, "a new node is not exempt");

    let released = start("?sslmode=prefer", SAFE_DEFAULTS - 1).await.unwrap();
    commits(&released).await;
    released.stop().await;
    drop(released);
    fs::remove_file(dir.path().join("database-authenticated")).unwrap();

    let node = start("", FEATURE_LEVEL).await.unwrap();
    commits(&node).await;
    let cause = || node.local_health().unauthenticated_database;
    eventually("the cause is reported", async || cause().unwrap().contains("does not support TLS")).await;
    assert!(matches!(finish(&node).await, RpcResponse::Failed { why, .. } if why.contains("locked out")));

    let scram = "host all app all scram-sha-256";
    serve(&mut postgres, Some("own"), scram).await;
    eventually("the upgrade finishes", async || matches!(finish(&node).await, RpcResponse::Done)).await;
    node.stop().await;
    drop(node);

    serve(&mut postgres, None, scram).await;
    let node = start("", FEATURE_LEVEL).await.unwrap();
    let is_refused = async || node.leasing().problem.is_some_and(|(code, _)| code == Code::DatabaseSetup);
    eventually("plaintext is refused", is_refused).await;
    node.stop().await;
}
