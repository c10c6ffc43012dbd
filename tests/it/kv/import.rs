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

on_both_backends!(keys_revisions_and_leases_equal_the_source);
async fn keys_revisions_and_leases_equal_the_source(plan: Plan) {
    if !has_etcd() {
        return;
    }
    let (lab, etcd) = (Lab::start(Plan { etcd: true, ..plan }).await, Etcd::start(1).await);
    let (from, source) = (etcd.address(0).to_string(), Client::connect(etcd.address(0)).await.expect("it connects"));
    for number in 0..60 {
        put(&source, &[number % 40 * 6], vec![number; usize::from(number % 2) * 30_000], 0).await;
    }
    for id in [i64::MAX, -7, 9] {
        grant(&source, id, 60).await;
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

/// Returns the address of a relay that writes a key to etcd before it forwards each connection.
async fn writing_relay(etcd: SocketAddr, writer: Client) -> std::io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            put(&writer, b"busy", Vec::new(), 0).await;
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(etcd).await?).await });
        }
    });
    address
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
    refuses(&writing_relay(etcd.address(0), source.clone()).await.unwrap().to_string(), "etcd changed");
    grant(&source, 0xabc, 200_000).await;
    refuses(&from, "0000000000000abc");
    put(&source, b"large", vec![0; 1 << 20], 0).await;
    refuses(&from, "key `large`");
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
