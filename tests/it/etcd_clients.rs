//! Tests the etcd API with unmodified clients. The programs that drive them are in `tests/clients`.

mod guide;
mod patroni;

use std::process::{Command, Stdio};

use leaseward_test_support::left_out;
use leaseward_tests::{Lab, Plan, eventually};

use self::guide::Guide;
use crate::backends::on_both_backends;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

/// Names a directory with clients to use instead of Debian's.
const CLIENTS: &str = "LEASEWARD_ETCD_CLIENTS";

fn clients_path() -> String {
    std::env::var(CLIENTS).map(|dir| dir + ":").unwrap_or_default() + "/usr/bin:/bin:/usr/local/bin"
}

/// Returns a shell that finds the clients, and inherits no proxy or endpoint.
fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).env_clear().env("PATH", clients_path()).stdin(Stdio::null());
    command
}

/// Returns whether `probe` succeeds, and reports the skip otherwise.
fn installed(packages: &str, probe: &str) -> bool {
    let found = shell(probe).output().expect("a shell").status.success();
    if !found {
        left_out!("it needs {packages} (see tests/README.md)");
    }
    found
}

fn has_etcdctl() -> bool {
    installed("etcd-client and jq", "command -v etcdctl; command -v jq")
}

fn has_python(module: &str) -> bool {
    installed(&format!("python3-{module}"), &format!("python3 -c 'import {module}'"))
}

/// Returns a script that succeeds once every endpoint lists the client URLs of all `voters`.
fn lists_members(voters: usize) -> String {
    format!(
        "for url in $(echo $ETCDCTL_ENDPOINTS | tr , ' '); do
            test \"$(ETCDCTL_ENDPOINTS=$url etcdctl member list -w json | jq '[.members[].clientURLs[]] | length')\" = {voters}
        done"
    )
}

on_both_backends!(etcdctl_and_python_work_in_plaintext, slow_on_postgres);
async fn etcdctl_and_python_work_in_plaintext(base: Plan) {
    if !has_etcdctl() {
        return;
    }
    let lab = Lab::start(Plan { etcd: true, ..base }).await;
    let endpoints: Vec<_> = (0..lab.voter_count()).map(|voter| format!("http://{}", lab.etcd(voter))).collect();
    let run = |script: &str| shell(script).env("ETCDCTL_ENDPOINTS", endpoints.join(",")).output().expect("a shell");
    eventually("all voters serve the API", async || run(&lists_members(endpoints.len())).status.success()).await;
    for (is_installed, interpreter, program) in [
        (true, "bash", "etcdctl"),
        (has_python("etcd3"), "python3", "etcd_grpc.py"),
        (has_python("etcd3"), "python3", "grpc_addresses.py"),
        (has_python("etcd3gw"), "python3", "etcd_json.py"),
    ] {
        if is_installed {
            let output = run(&format!("timeout 180 {interpreter} '{PROGRAMS}/{program}'"));
            assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_with_tls_and_a_token_for_their_prefix() {
    if !has_etcdctl() {
        return;
    }
    let guide = Guide::turn_on_the_api().await;
    guide.follow("token create app");
    assert_eq!(guide.follow("etcdctl put"), "OK\nblue");
    let with_certificate = format!("{}\n{}", guide.script("etcdctl put"), guide.script("token create monitor"));
    assert_eq!(guide.site.works(&with_certificate), "OK\nblue\nblue");

    let site = &guide.site;
    site.works("leaseward token create locks --role keys:/app/ --role keys:/locks/ --to locks.token");
    let (app, locks) = (guide.login("app"), guide.login("locks"));
    site.works(&format!("{app}; timeout 180 bash '{PROGRAMS}/etcdctl'"));
    site.fails(&format!("{app}; etcdctl get --prefix /"), "etcdserver: permission denied");
    site.fails(&format!("{app}; ETCDCTL_USER=app:wrong etcdctl get /app/colour"), "authentication failed");
    site.fails(&format!("{app}; unset ETCDCTL_USER; etcdctl get /app/colour"), "user name is empty");
    if has_python("etcd3") {
        site.works(&format!("{locks}; timeout 180 python3 '{PROGRAMS}/etcd_grpc.py'"));
        site.works(&format!("{app}; timeout 180 python3 '{PROGRAMS}/grpc_addresses.py'"));
    }
    if std::env::var_os(CLIENTS).is_some() {
        site.works(&format!("{app}; leaseward-etcd-client-test"));
    } else {
        left_out!("the Rust client is built by tests/clients/etcd-upstream");
    }
}
