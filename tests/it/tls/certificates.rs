//! Renewal, expiry, CA rotation and operators' own CAs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward::Cluster;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::{Tls, TlsFiles};
use leaseward_test_support::left_out;
use leaseward_tests::WAIT_MAX;
use leaseward_tests::site::Site;

use super::start_server;

const REQUEST: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90";

/// Makes `root.pem` with OpenSSL, if it and curl are installed.
fn make_root(site: &Site) -> bool {
    if site.run("openssl version | grep -v 'SSL [01]'; curl --version").is_err() {
        left_out!("it needs OpenSSL 3 and curl");
        return false;
    }
    site.works(&format!("{REQUEST} -subj /C=DE/O=Example/CN=Root -keyout root.key -out root.pem"));
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_and_rotation_under_load_lose_no_lease_and_restart_no_server() {
    let mut site = Site::new();
    site.init("").await;
    for (name, role) in [("n2", "voter"), ("n3", "voter"), ("m1", "member")] {
        site.join(name, role).await;
    }
    site.until_three_vote("n1").await;
    let instance = start_server(&site, "m1");
    let (before, program) = (site.works(instance), site.program("app", "holder:").await);
    let lease = program.lease("held").unwrap().ttl(Duration::from_secs(10)).acquire().await.unwrap();
    let done = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let done = done.clone();
        async move {
            let mut cycles = 0;
            while !done.load(Ordering::Relaxed) {
                // A new connection each time, so that every phase sees handshakes.
                let fresh = Cluster::with_client(program.client().another());
                fresh.lease("busy").unwrap().ttl(WAIT_MAX).acquire().await.unwrap().release().await.unwrap();
                cycles += 1;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            cycles
        }
    });
    for command in ["leaseward cert renew", "cp -r m1/tls old; leaseward cert rotate-ca"] {
        let old = site.works("leaseward cert ls -o field=.fingerprint");
        site.works(command);
        assert!(
            site.works("leaseward cert ls -o field=.fingerprint").lines().all(|new| !old.contains(new)),
            "{command}"
        );
    }
    done.store(true, Ordering::Relaxed);
    assert!(load.await.unwrap() > 0);
    assert_eq!((site.works(instance), lease.check()), (before, Ok(())));

    site.until("leaseward cert ca >new.pem; for m in n1 n2 n3 m1; do cmp new.pem $m/tls/ca.pem; done").await;
    assert_eq!(site.works("ls */tls/ca-key* | wc -l"), "3");
    site.kill("n2");
    site.start("n2");
    site.until_three_vote("n2").await;
    site.kill("m1");
    site.works("cp old/* m1/tls");
    site.start("m1");
    site.until("grep LW0420 log/m1").await;
}

#[tokio::test]
async fn old_certificates_renew_themselves_and_only_an_expired_member_needs_a_token() {
    let mut site = Site::new();
    site.init("").await;
    for name in ["m1", "m2", "m3"] {
        site.join(name, "member").await;
    }
    for (name, days) in [("n1", 100), ("m1", 21), ("m2", 31), ("m3", 31)] {
        site.kill(name);
        let files = TlsFiles::in_dir(site.path(name).join("tls"));
        let own = Tls::open(files.clone(), false).unwrap().enrolled().unwrap();
        let ca = TlsFiles::in_dir(site.path("n1/tls")).signer(own.trust.current.as_ref().unwrap()).unwrap().unwrap();
        let (it, issued) = (&own.certificate, wall_millis() - days * 86_400_000);
        files.save_certificate(&ca.issue(&own.trust, &it.subject, &it.public_key, &it.hosts, issued).unwrap()).unwrap();
    }
    // m2 tries to resume its session, and m3 to open a new one.
    site.works("rm m3/agent/session.json");
    ["n1", "m1", "m2", "m3"].iter().for_each(|name| site.start(name));
    site.until("grep 'certificate renewed' log/m1; grep 'LW0421.*refuses this machine' log/m2").await;
    let repair = "grep 'token create m2 --join --replace'";
    site.until(&format!("{repair} log/m2")).await;
    site.fails("leaseward machine check --config m2.toml", "locked out");
    site.works("leaseward cert revoke m2");
    site.until(&format!("leaseward explain machine/m2 | grep 'is revoked' | {repair}")).await;
    let token = "--token $(leaseward token create m2 --join --replace)";
    site.until(&format!("leaseward join {} --config m2.toml {token}", site.peer("n1"))).await;
    site.works("leaseward token ls --join | grep '^m2 .* member'");
    site.works("leaseward config put app a --text back --no-wait");
    site.until("grep back m1/agent/config/app/a; grep back m2/agent/config/app/a").await;

    // m3 has retried every second for a TTL. A line for each attempt would bury the repair.
    let warnings: u32 = site.works("grep -c 'cannot open a session.*LW0421' log/m3").parse().unwrap();
    assert!(warnings <= 3, "{warnings} warnings");
}

#[tokio::test]
async fn an_operators_intermediate_issues_certificates_that_curl_accepts() {
    let mut site = Site::new();
    if !make_root(&site) {
        return;
    }
    for name in ["one", "two"] {
        site.works(&format!(
            "{REQUEST} -CA root.pem -CAkey root.key -subj /C=DE/CN={name} -keyout {name}.key -out {name}.pem"
        ));
    }
    let flags = site.flags("n1");
    site.fails(&format!("leaseward init {flags} --ca-cert one.pem --ca-key two.key"), "LW0428");
    site.init("--ca-cert one.pem --ca-key one.key").await;
    let curl = format!("curl -sSf --cacert root.pem https://{}/livez", site.api("n1"));
    site.works(&curl);
    site.works("leaseward cert ca 2>&1 | grep partial_chain");
    site.works("leaseward cert rotate-ca --ca-cert two.pem --ca-key two.key; leaseward cert ca | cmp - two.pem");
    site.works("cp two.pem own.pem; leaseward --ca-file own.pem cert ca --to own.pem; cmp own.pem two.pem");
    site.fails("leaseward --ca-file own.pem cert ca >own.pem", "cert ca --to");
    site.works(&format!("{curl}; leaseward lease ls --ca-file one.pem"));
    site.join("m1", "member").await;

    let accepts = |site: &Site, files: &str| {
        let client = format!("openssl s_client -connect {} -partial_chain -verify_return_error", site.api("n1"));
        site.works(&format!("for it in {files}; do {client} -CAfile $it.pem </dev/null; done"));
    };
    accepts(&site, "one two root");
    for name in ["three", "four"] {
        let limit = "-addext basicConstraints=critical,CA:TRUE,pathlen:0";
        site.works(&format!(
            "{REQUEST} -CA root.pem -CAkey root.key {limit} -subj /CN={name} -keyout {name}.key -out {name}.pem"
        ));
    }
    site.works("leaseward cert rotate-ca --ca-cert three.pem --ca-key three.key");
    accepts(&site, "one two three root");
    site.fails("leaseward cert rotate-ca --ca-cert four.pem --ca-key four.key", "OpenSSL");
    site.works("leaseward cert rotate-ca --ca-cert four.pem --ca-key four.key --force");
    accepts(&site, "four root");
}

#[tokio::test]
async fn the_expiry_of_a_root_above_the_ca_is_announced_until_a_rotation() {
    let mut site = Site::new();
    if !make_root(&site) {
        return;
    }
    site.works(&format!(
        "{REQUEST} -days 2 -subj /CN=Old -keyout old.key -out old.pem
         {REQUEST} -CA old.pem -CAkey old.key -subj /CN=own -keyout own.key | cat - old.pem >own.pem"
    ));
    site.init("--ca-cert own.pem --ca-key own.key").await;
    let day = site.works(r#"date -ud "$(openssl x509 -in old.pem -noout -enddate | cut -d= -f2)" +%F"#);
    site.until(&format!("leaseward status | grep 'CN=Old.*{day}'; leaseward cert ls | grep '^n1 .*{day}'")).await;
    let curl = "curl -sSf --cacert old.pem --oauth2-bearer $(leaseward token create scraper --role metrics)";
    site.works(&format!("{curl} https://{}/metrics | grep 'ca_expiry_seconds.*CN=Old.. 17'", site.api("n1")));
    site.works("leaseward cert rotate-ca; ! (leaseward status; leaseward cert ca) 2>&1 | grep -e CN= -e partial_chain");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_an_operators_certificates_form_a_cluster_and_reload_them() {
    let mut site = Site::new();
    if !make_root(&site) {
        return;
    }
    let issue = |name: &str| {
        format!(
            "mkdir -p pki/{name}; cd pki/{name}; cp ../../root.pem ca.pem; {REQUEST} -CA ca.pem -CAkey ../../root.key \
             -subj /CN={name} -keyout key.pem -out cert.pem -addext basicConstraints=CA:FALSE \
             -addext subjectAltName=URI:leaseward://prod/voter/{name}"
        )
    };
    for name in ["a", "b", "c"] {
        site.renumber(name);
        site.works(&issue(name));
    }
    // Only b's chain has this intermediate.
    site.works(&format!("{REQUEST} -days 2 -CA root.pem -CAkey root.key -subj /CN=Old -keyout old.key -out old.pem"));
    site.works(&format!("{} -days 80; cat ca.pem >>cert.pem", issue("b").replace("/root.", "/old.")));
    for name in ["a", "b"] {
        let tls = format!("[tls]\nca = 'root.pem'\ncert = 'pki/{name}/cert.pem'\nkey = 'pki/{name}/key.pem'");
        site.configure(name, &["a", "b"], &format!("bootstrap_expect = 2\n{tls}"));
        site.start(name);
    }
    let node =
        Cluster::builder().data_dir(site.path("c")).listen(site.peer("c").parse().unwrap()).peers([site.peer("a")]);
    let embedded = node.tls(site.path("pki/c")).start().await.unwrap();
    site.works(&format!("leaseward context add own {} --ca-file root.pem; leaseward context use own", site.api("a")));
    site.until_three_vote("a").await;
    embedded.lease("job").unwrap().ttl(WAIT_MAX).acquire().await.unwrap().release().await.unwrap();
    site.fails(&format!("leaseward lease ls --addr http://{}", site.api("a")), "LW0426");
    site.until("leaseward status | grep CN=Old").await;
    site.works(&issue("b"));
    let new = site.works("openssl x509 -in pki/b/cert.pem -outform der | sha256sum | cut -c-64");
    site.until(&format!("leaseward cert ls -o wide | grep {new}")).await;
    site.works("leaseward cert ls 2>cas; grep CN=Root cas; ! grep CN=Old cas");
    embedded.voter().unwrap().stop().await;
}
