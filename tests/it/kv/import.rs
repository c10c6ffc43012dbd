//! `leaseward kv import` from Debian's etcd.

use std::net::SocketAddr;
use std::process::Command;

use leaseward_test_support::left_out;
use leaseward_tests::etcd::{Client, Etcd, pb};
use leaseward_tests::processes::Processes;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, free_port};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use crate::backends::on_both_backends;

fn has_etcd() -> bool {
    let has_both = Etcd::is_installed() && Command::new("etcdctl").arg("version").output().is_ok();
    if !has_both {
        left_out!("an import needs etcd and etcdctl");
    }
    has_both
}

async fn all_keys(client: &Client) -> (i64, Vec<pb::KeyValue>) {
    let range = pb::RangeRequest { key: vec![0], range_end: vec![0], ..Default::default() };
    let response = client.range(&range).await.expect("a range");
    (response.header.expect("a header").revision, response.kvs)
}

async fn grant(client: &Client, id: i64, ttl: i64) {
    let _: pb::LeaseGrantResponse =
        client.call("Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id }).await.expect("a lease");
}

async fn revoke(client: &Client, id: i64) {
    let _: pb::LeaseRevokeResponse =
        client.call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await.expect("the lease exists");
}

async fn put(client: &Client, key: &[u8], value: Vec<u8>, lease: i64) {
    let request = pb::PutRequest { key: key.to_vec(), value, lease, ..Default::default() };
    let _: pb::PutResponse = client.call("KV/Put", &request).await.expect("a put");
}

#[track_caller]
fn fails(lab: &Lab, from: &str, text: &str) {
    let (code, _, error) = lab.run(&["kv", "import", "--from", from]);
    assert!(code != Some(0) && error.contains(text) && !error.contains("hunter2"), "expected {text}: {error}");
}

on_both_backends!(keys_revisions_and_leases_equal_the_source, slow_on_postgres);
async fn keys_revisions_and_leases_equal_the_source(plan: Plan) {
    if !has_etcd() {
        return;
    }
    let (lab, etcd) = (Lab::start(Plan { etcd: true, ..plan }).await, Etcd::start(1).await);
    let (from, source) = (etcd.address(0).to_string(), Client::connect(etcd.address(0)).await.expect("it connects"));
    for number in 0..60 {
        put(&source, &[number % 40 * 6], vec![number; usize::from(number % 2) * 30_000], 0).await;
    }
    put(&source, &[0], vec![7; 1_572_000], 0).await;
    for id in [i64::MAX, -7, 9] {
        grant(&source, id, 604_800).await;
    }
    put(&source, b"lock", vec![1], i64::MAX).await;
    put(&source, b"lock\0", vec![2], -7).await;

    let planned = lab.works(&["kv", "import", "--from", &from, "--dry-run", "-o", "field=.keys"]);
    assert_eq!((planned.trim(), lab.works(&["kv", "ls", "-o", "name"]).trim()), ("42", ""));
    // An interrupted import is replaced.
    lab.works(&["api", "POST", "/v1/kv/imports"]);
    lab.works(&["kv", "import", "--from", &from]);
    let target = Client::connect(lab.etcd(1)).await.expect("it connects");
    for id in [9, -7, i64::MAX] {
        revoke(&source, id).await;
        revoke(&target, id).await;
        assert!(all_keys(&target).await == all_keys(&source).await, "after the end of lease {id}");
    }
    fails(&lab, &from, "not empty");
}

/// Returns the address of a relay to etcd. Before it forwards a connection, it calls `change` with that connection's
/// number.
async fn relay<F>(etcd: SocketAddr, change: impl Fn(Client, i64) -> F + Send + 'static) -> SocketAddr
where
    F: Future<Output = ()> + Send,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (address, writer) =
        (listener.local_addr().expect("an address"), Client::connect(etcd).await.expect("it connects"));
    tokio::spawn(async move {
        for number in 1.. {
            let Ok((mut client, _)) = listener.accept().await else { return };
            change(writer.clone(), number).await;
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(etcd).await?).await });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_may_end_during_an_import() {
    if !has_etcd() {
        return;
    }
    let (lab, etcd) = (Lab::start(Plan { voters: 1, etcd: true, ..Plan::default() }).await, Etcd::start(1).await);
    let source = Client::connect(etcd.address(0)).await.unwrap();
    for id in 1..=100 {
        grant(&source, id, 600).await;
        put(&source, format!("session/{id}").as_bytes(), Vec::new(), id).await;
    }
    let end_one = async |etcd: Client, number| {
        if number < 50 || number % 5 == 0 && number <= 100 {
            revoke(&etcd, number).await;
        }
    };
    lab.works(&["kv", "import", "--from", &relay(etcd.address(0), end_one).await.to_string()]);

    let (copy, original) = (all_keys(&Client::connect(lab.etcd(0)).await.unwrap()).await, all_keys(&source).await);
    assert!(original.1.len() < 100 && original.1.iter().all(|key| copy.1.contains(key)), "{copy:?}");
    assert!(copy.1.len() < 99 && copy.0 > 101, "{copy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_import_leaves_the_store_empty_and_open() {
    if !has_etcd() {
        return;
    }
    let (lab, etcd) = (Lab::start(Plan { voters: 1, ..Plan::default() }).await, Etcd::start(1).await);
    let (from, source) = (etcd.address(0).to_string(), Client::connect(etcd.address(0)).await.unwrap());
    let refuses = |from: &str, text| {
        fails(&lab, from, text);
        assert_eq!(lab.works(&["kv", "ls", "-o", "name"]), "");
    };
    refuses(&format!("http://root:hunter2@{from}"), "--from-password-file");
    refuses(&lab.api(0).to_string(), "etcd 3.4 or later");
    let write = async |etcd: Client, _| put(&etcd, b"busy", Vec::new(), 0).await;
    refuses(&relay(etcd.address(0), write).await.to_string(), "`busy` was written");
    put(&source, b"doomed", Vec::new(), 0).await;
    let delete = async |etcd: Client, connections| {
        let request = pb::DeleteRangeRequest { key: "doomed".into(), ..Default::default() };
        if connections > 1 {
            etcd.call::<_, ()>("KV/DeleteRange", &request).await.expect("a delete");
        }
    };
    refuses(&relay(etcd.address(0), delete).await.to_string(), "`doomed` was deleted");
    put(&source, b"large", vec![0; 2_000], 0).await;
    lab.works(&["kv", "quota", "1KiB"]);
    refuses(&from, "leaseward kv quota");

    lab.works(&["api", "POST", "/v1/kv/imports"]);
    assert!(lab.run(&["kv", "get", "a"]).2.contains("LW0413") && lab.run(&["status"]).1.contains("--abort"));
    lab.works(&["kv", "import", "--abort"]);
    lab.works(&["kv", "put", "a", "1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_may_need_tls_a_certificate_and_a_password() {
    if !has_etcd() {
        return;
    }
    let mut site = Site::new();
    if site.run("openssl version").is_err() {
        return left_out!("certificates need openssl");
    }
    site.init("").await;
    // With authentication on, etcd's gateway refuses a client certificate that has a common name.
    site.works(
        "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=ca -keyout ca.key -out ca.crt
        $new -subj /O=etcd -keyout own.key -out own.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1",
    );
    let [url, plain, peer] = ["https", "http", "http"].map(|scheme| format!("{scheme}://127.0.0.1:{}", free_port()));
    let flags = format!(
        "--listen-client-urls {url},{plain} --advertise-client-urls {url} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer} --initial-cluster default={peer} --bcrypt-cost 4 \
         --cert-file own.crt --key-file own.key --trusted-ca-file ca.crt --client-cert-auth"
    );
    let start = |_, data: &std::path::Path| {
        let mut etcd = Command::new("etcd");
        etcd.args(flags.split(' ')).arg("--data-dir").arg(data.join("etcd")).current_dir(site.path("."));
        Ok(etcd)
    };
    let _etcd = Processes::start(1, start).unwrap();
    let with_etcd = |script: &str| format!("export ETCDCTL_ENDPOINTS={plain}; {script}");
    site.until(&with_etcd("etcdctl get a")).await;
    site.works(&with_etcd("leaseward kv import --from $ETCDCTL_ENDPOINTS"));
    site.works(&with_etcd("etcdctl put a 1; etcdctl user add root:pw; etcdctl auth enable; echo pw >password"));

    let mut import = format!("leaseward kv import --from {url}");
    for (error, flags) in [
        ("invalid peer certificate", " --from-ca ca.crt"),
        ("--from-cert", " --from-cert own.crt --from-key own.key"),
        ("--from-user", " --from-user root --from-password-file password"),
    ] {
        site.fails(&import, error);
        import += flags;
    }
    assert_eq!(site.works(&format!("{import}; leaseward kv get a")), "1");
}
