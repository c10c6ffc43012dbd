//! TLS on the etcd port: the names in the node's certificate, client certificates, and TLS 1.2.

use leaseward_test_support::left_out;
use leaseward_tests::free_port;
use leaseward_tests::hosts::is_installed;
use leaseward_tests::site::Site;

const PUT: &str = r#"-d '{"key":"YXBwL2s=","value":"dg=="}'"#;

/// Starts a node whose etcd port is on another address than its API. Returns it with that port.
async fn start(more: &str) -> Option<(Site, u16)> {
    if !["etcdctl", "curl", "openssl"].into_iter().all(is_installed) {
        left_out!("needs etcdctl, curl and openssl");
        return None;
    }
    let (mut site, port) = (Site::new(), free_port());
    let settings = format!("[tls]\nnames = ['etcd.test']\n[etcd]\nlisten = '127.0.0.9:{port}'\n{more}");
    std::fs::write(site.path("n1.toml"), settings).expect("written");
    site.init("").await;
    site.works("leaseward cert ca --to ca.pem; leaseward token create app --role keys:app/ --certificate --to app.pem");
    site.until(&format!("curl -sf --cacert ca.pem https://127.0.0.9:{port}/health")).await;
    Some((site, port))
}

#[tokio::test]
async fn client_certificate_has_the_roles_of_its_token_until_that_is_revoked() {
    let Some((site, port)) = start("").await else { return };
    let ctl = |file: &str, command: &str| {
        format!("etcdctl --endpoints https://127.0.0.9:{port} --cacert ca.pem --cert {file} --key {file} {command}")
    };
    site.works(&ctl("app.pem", "put app/a 1"));
    site.works(&ctl("app.pem", "lock app/gate true"));
    site.fails(&ctl("app.pem", "put other 1"), "permission denied");
    site.works(&format!("curl -sf --cacert ca.pem --cert app.pem {PUT} --resolve etcd.test:{port}:127.0.0.9 https://etcd.test:{port}/v3/kv/put"));
    site.fails(&format!("curl -sSf --cacert ca.pem --tls-max 1.2 https://127.0.0.9:{port}/version"), "alert");

    site.works("leaseward token create reader --role keys-read:app/ --certificate >reader.pem");
    assert_eq!(site.works(&ctl("reader.pem", "get app/a --print-value-only")), "1");
    site.fails(&ctl("reader.pem", "del app/a"), "permission denied");
    site.fails("leaseward token create root --role admin --certificate", "only on the etcd port");

    // The name alone is not enough, and neither is a certificate from the cluster's CA.
    site.works("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=app -keyout fake.pem -out c; cat c >>fake.pem");
    site.works("cat n1/tls/cert.pem n1/tls/key.pem >node.pem");
    for file in ["fake.pem", "node.pem"] {
        site.fails(&ctl(file, "get app/a"), "invalid auth token");
    }
    site.works(&ctl("fake.pem", "--user pw:$(leaseward token create pw --role keys:app/) get app/a"));

    site.works("leaseward cert rotate-ca; leaseward cert ca --to ca.pem");
    site.works(&ctl("app.pem", "put app/a 2"));
    site.works("leaseward token revoke app");
    site.fails(&ctl("app.pem", "get app/a"), "invalid auth token");
}

#[tokio::test]
async fn tls_12_can_be_allowed_on_the_etcd_port_alone() {
    let Some((site, port)) = start("allow_tls12 = true").await else { return };
    let curl = "curl -sSf --cacert ca.pem --tls-max 1.2";
    site.works(&format!("{curl} --cert app.pem {PUT} https://127.0.0.9:{port}/v3/kv/put"));
    site.fails(&format!("{curl} https://{}/readyz", site.api("n1")), "alert");
}
