//! Machines managed over ssh in a cluster that requires TLS.

use std::path::Path;

use leaseward_tests::Lab;

use super::{LONG_TTL_MS, NEEDS_PROOF, Scenario};
use crate::tls::migration::{enrol, switch_clients};

#[tokio::test]
async fn both_kinds_of_remote_machine_enrol_and_run_servers() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config/hooks/control");
    for (control, spec) in [
        (String::new(), "requires_fence = 'F0'\ngrace = '1h'"),
        (format!("control = {script:?}\nlease_ttl = '{}ms'", 2 * LONG_TTL_MS), NEEDS_PROOF),
    ] {
        let Some(mut scenario) = Scenario::start().await else { return };
        enrol(&scenario.lab, &["m1"]);
        switch_clients(&scenario.lab).await;
        scenario.operate(&["cert", "require", "--force"]);
        let token = scenario.lab.dir().join("far.token");
        scenario.operate(&["token", "create", "far", "--join", "--role", "member", "--to", token.to_str().unwrap()]);
        if control.is_empty() {
            scenario.host.install_remote_agent(LONG_TTL_MS);
        } else {
            scenario.host.with_control_script();
        }
        scenario.host.manage(&scenario.lab, &format!("join_token_file = {token:?}\n{control}"));
        scenario.lab.until("it connects", async |lab: &Lab| lab.run(&["machine", "get", "far"]).0, 0).await;
        scenario.apply(&[], spec);
        scenario.operate(&["wait", "server/pay=running"]);
        assert_eq!(scenario.lab.run(&["server", "get", "pay", "-o", "field=.machine"]).1.trim(), "far");
        scenario.operate(&["cert", "renew", "far"]);
        scenario.operate(&["server", "stop", "pay"]);
    }
}
