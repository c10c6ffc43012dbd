//! Machines managed over ssh in a cluster that requires TLS.

use std::path::Path;

use leaseward_tests::Lab;

use super::{FOR_EVER, Story};
use crate::tls::migration::{enrol, switch_clients};

#[tokio::test]
async fn both_kinds_of_remote_machine_enrol_and_run_servers() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config/hooks/control");
    for (control, spec) in
        [(String::new(), "requires_fence = 'F0'\ngrace = '1h'"), (format!("control = {script:?}"), FOR_EVER)]
    {
        let Some(mut story) = Story::start().await else { return };
        enrol(&story.lab, &["m1"]);
        switch_clients(&story.lab).await;
        story.operate(&["cert", "require", "--force"]);
        let token = story.lab.dir().join("far.token");
        story.operate(&["token", "create", "far", "--join", "--role", "member", "--to", token.to_str().unwrap()]);
        if control.is_empty() {
            story.host.with_our_program(super::TTL_MS);
        } else {
            story.host.with_control_script();
        }
        story.host.manage(&story.lab, &format!("join_token_file = {token:?}\n{control}"));
        story.lab.until("it connects", async |lab: &Lab| lab.run(&["machine", "get", "far"]).0, 0).await;
        story.apply(&[], spec);
        story.operate(&["wait", "server/pay=running"]);
        assert_eq!(story.lab.run(&["server", "get", "pay", "-o", "field=.machine"]).1.trim(), "far");
        story.operate(&["cert", "renew", "far"]);
        story.operate(&["server", "stop", "pay"]);
    }
}
