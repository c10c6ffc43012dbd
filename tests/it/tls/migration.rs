//! Moves a running plaintext cluster to TLS.

use std::time::Duration;

use leaseward::{Cluster, Lease};
use leaseward_tests::{Lab, Plan};

/// Creates the CA, and enrols the other two voters and these members in place.
pub(crate) fn enrol(lab: &Lab, members: &[&str]) {
    lab.works(&["cert", "init", "--addr", &lab.api(0).to_string()]);
    assert!(lab.run(&["cert", "require"]).2.contains("no certificate: n"));
    for name in [&["n2", "n3"], members].concat() {
        let token = lab.run(&["token", "create", name, "--join"]).1;
        let config = lab.dir().join(format!("{name}.toml")).display().to_string();
        lab.works(&["join", &lab.peer(0).to_string(), "--token", token.trim(), "--config", &config]);
    }
}

/// Creates an admin token, and makes the lab's commands use it over TLS. Returns the token.
pub(crate) async fn switch_clients(lab: &Lab) -> String {
    let is_loaded = async |lab: &Lab| Some(lab.run(&["cert", "ls"]).1.contains("unused"));
    lab.until("the agents use their certificates", is_loaded, false).await;
    let [token, ca] = ["admin.token", "n1/tls/ca.pem"].map(|name| lab.dir().join(name).display().to_string());
    lab.works(&["token", "create", "admin", "--role", "admin", "--to", &token]);
    lab.works(&["context", "add", "tls", &lab.api(0).to_string(), "--token-file", &token, "--ca-file", &ca]);
    lab.works(&["context", "use", "tls"]);
    std::fs::read_to_string(token).expect("a token")
}

/// Moves a lab with two members and the running server `web` to TLS, while a program holds `plain` without it.
pub(crate) async fn migrate(lab: &Lab, plain: Lease) {
    let instance = || ["field=.pid", "field=.token"].map(|field| lab.works(&["server", "get", "web", "-o", field]));
    let before = instance();
    enrol(lab, &["m1", "m2"]);
    let (token, ca) = (switch_clients(lab).await, lab.dir().join("n1/tls/ca.pem"));
    let program = Cluster::connect_tls(&lab.peer(1).to_string(), ca, &token).await.expect("it connects");
    let lease = program.lease("secure").expect("a name").ttl(Duration::from_secs(10)).acquire().await.expect("granted");

    let only_holder_remains = async |lab: &Lab| {
        let stderr = lab.run(&["cert", "require", "--no-wait"]).2;
        Some(stderr.contains("session") && !stderr.contains(" of m"))
    };
    lab.until("the machines have switched, and the holder is still listed", only_holder_remains, true).await;
    assert_eq!(plain.check(), Ok(()));
    plain.release().await.expect("plaintext is still accepted");
    lab.works(&["cert", "require", "--timeout", "60s"]);

    let refused = async |lab: &Lab| Some(lab.client().status().await.err()?.code().to_owned());
    lab.until("plaintext is refused", refused, "LW0426".to_owned()).await;
    lab.works(&["config", "put", "secured", "a", "--text", "one", "--timeout", "60s"]);
    assert!((0..2).all(|member| lab.set_dir(member, "secured").join("a").exists()));
    assert_eq!((instance(), lease.check()), (before, Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_moves_to_tls_without_a_restart_or_a_lost_lease() {
    let plan = Plan { machines: 2, voter_settings: "[tls]\nplain = true\n", ..Plan::default() };
    let lab = Lab::start(plan).await;
    let spec = lab.dir().join("web.toml");
    std::fs::write(&spec, "command = ['/bin/sleep', '600']\nrequires_fence = 'F0'\ngrace = '1h'").unwrap();
    lab.works(&["server", "apply", "-f", spec.to_str().unwrap()]);
    let request = Cluster::with_client(lab.client()).lease("job").unwrap().ttl(Duration::from_secs(600));
    migrate(&lab, request.acquire().await.unwrap()).await;
}
