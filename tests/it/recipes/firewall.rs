//! Runs the guide for a firewall pair, through `tests/hooks/firewall-guide`.

use leaseward_test_support::{left_out, system_command};
use leaseward_tests::hosts::is_installed;
use leaseward_tests::{binary, owns_machine};

/// The programs of the guide and of the test. Some images of Debian lack the files below `/usr/share/doc`.
const NEEDED: [&str; 6] =
    ["conntrackd", "/usr/share/doc/conntrackd/examples/sync/primary-backup.sh", "radvd", "nft", "socat", "jq"];

#[test]
fn connections_survive_a_failover_and_a_failback() {
    if !owns_machine() || !NEEDED.into_iter().all(is_installed) {
        return left_out!("needs root and {NEEDED:?}");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/hooks/firewall-guide");
    assert!(system_command(script).arg(binary()).status().expect("the script starts").success());
}
