//! Starts nodes from what the releases since 07c39ee1 stored: documents in CBOR, keys, replicas, notifications and
//! template inputs. Since 9a650033 they also have problems, watched followers and scheduled backups. Since 14e99d1f
//! they have an address with a prefix, a disk that is mounted without the lease, and a lost quorum. Since 3936adf4
//! they have a retried server, a preference check, hooks without `success_codes`, and a lost server with a fence hook.

use std::fs;
use std::net::SocketAddr;

use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use leaseward_test_support::left_out;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;
use leaseward_tests::{eventually, local};
use serde_json::Value;

use super::data::{check_level, check_objects, load_database, recorded_site, renew_recorded_leases, restore_backup};
use super::{etcd_call, includes, recorded, recorded_json};

/// The recorded node `n1`, with the etcd API.
struct Node {
    site: Site,
    release: &'static str,
    backend: &'static str,
    etcd: SocketAddr,
}

impl Node {
    fn new(release: &'static str, backend: &'static str, leasing: &str) -> Option<Self> {
        let etcd = local();
        let site = recorded_site(release, backend, &format!("[etcd]\nlisten = '{etcd}'\n{leasing}"));
        site.run("command -v curl").inspect_err(|_| left_out!("needs curl")).ok()?;
        Some(Self { site, release, backend, etcd })
    }

    fn recorded_json(&self, name: &str) -> Value {
        recorded_json(&format!("{}/{}/{name}", self.release, self.backend))
    }

    fn has_level_28(&self) -> bool {
        self.release != "07c39ee1"
    }

    fn has_level_30(&self) -> bool {
        !matches!(self.release, "07c39ee1" | "9a650033" | "14e99d1f")
    }

    async fn etcd(&self, call: &str, body: &str) -> Value {
        let line = etcd_call(self.etcd, "admin.token", call, body);
        self.site.until(&format!("{line} >response")).await;
        serde_json::from_str(&self.site.works("cat response")).expect("JSON")
    }

    /// Starts the node, and checks what both a data directory and a backup hold.
    async fn start_and_check(&mut self) {
        self.site.start("n1");
        // First, because the etcd leases expire after a minute.
        let keys = self.etcd("kv/range", r#"{"key": "AA==", "range_end": "AA=="}"#).await;
        assert_eq!(keys["kvs"], self.recorded_json("keys.json"));
        self.site.until(&format!("leaseward kv status -o field=.quota_bytes | grep -x {}", 64 << 20)).await;
    }

    async fn check_etcd_leases_and_history(&self) {
        for id in [71, 72] {
            let renewed = self.etcd("lease/keepalive", &format!(r#"{{"ID": {id}}}"#)).await;
            assert_eq!(renewed["result"]["TTL"], "60", "{renewed}");
        }
        self.etcd("lease/revoke", r#"{"ID": 71}"#).await;
        assert_eq!(self.site.works("leaseward kv ls leased/ -o name"), "leased/after");

        // The key `app/before` first had the value `old`.
        let past = self.etcd("kv/range", r#"{"key": "YXBwL2JlZm9yZQ==", "revision": 2}"#).await;
        assert_eq!(past["kvs"][0]["value"], "b2xk", "{past}");
    }

    /// Compares the delivered backlog with what the release itself delivered from the same data.
    async fn check_backlog(&self, is_restored: bool) {
        let comparable = |body| comparable(body, is_restored);
        let recorded_value = self.recorded_json("notifications.json");
        for format in ["json", "slack", "alertmanager"] {
            let script = format!("cd {}; env >{format}.env; cat >>{format}.jsonl", self.site.path("").display());
            let spec = format!("command = ['/bin/sh', '-c', '{script}']\nformat = '{format}'");
            fs::write(self.site.path(&format!("{format}.toml")), spec).expect("written");
            self.site.works(&format!("leaseward notify apply -f {format}.toml"));

            let expected = recorded_value[format].as_array().expect("a list");
            let delivered = || {
                let text = fs::read_to_string(self.site.path(&format!("{format}.jsonl"))).unwrap_or_default();
                let mut bodies: Vec<Value> = text.lines().flat_map(serde_json::from_str).collect();
                // Delivery is at least once.
                bodies.dedup_by_key(|body| (body["text"].clone(), body["id"].clone(), body[0]["labels"].clone()));
                bodies
            };
            eventually("the backlog is delivered", async || delivered().len() >= expected.len()).await;
            for (now, recorded_value) in delivered().iter().zip(expected) {
                assert!(
                    includes(&comparable(now.clone()), &comparable(recorded_value.clone())),
                    "{format} was {recorded_value}, and now is {now}"
                );
            }
        }

        let environment = self.site.works("cut -d= -f1 json.env");
        for name in recorded_value["variables"].as_array().expect("a list") {
            assert!(environment.lines().any(|known| name == known), "a command no longer gets {name}");
        }
        let every_event = recorded(self.release).join("every-event.toml");
        self.site.works(&format!("leaseward notify apply -f {}", every_event.display()));
    }

    /// The replica with the lower position starts first. It must not win, because the stored floor is higher.
    async fn check_replicas(&self) {
        self.site.works("leaseward server start db-a");
        self.site.until("leaseward explain service/primary | grep 'db-a.*1:5'").await;
        self.site.works("leaseward explain service/primary | grep 1:9; leaseward server start db-b");
        self.site.until("leaseward service ls | grep '^primary .* active .*db-b'").await;
        if self.has_level_28() {
            // The stored `follow_check` prints this lag.
            self.site.until("leaseward service get primary | grep 'db-a .*following .* 314 '").await;
        }
        self.site.works("leaseward server start each; leaseward wait server/each.n1=running");
    }

    /// The stored version still follows its inputs. `web` runs by now.
    async fn check_template_inputs(&self) {
        self.site.until("grep -x '8080 before running' n1/agent/config/inputs/app.conf").await;
        self.site.works("leaseward kv put app/before changed");
        self.site.until("grep -x '8080 changed running' n1/agent/config/inputs/app.conf").await;
    }

    async fn check_objects_and_services(&self) {
        check_objects(&self.site, self.release).await;
        self.check_template_inputs().await;
        self.check_replicas().await;
        if self.has_level_30() {
            // The `pre_start` hook of `lenient` lists no success codes, and exits with 4.
            self.site.works("leaseward server start lenient; leaseward server start preferred");
        }
    }

    /// The stored fence hook lists no success codes, and exits with 4. That proves nothing, so the hook runs again.
    async fn check_fence_hook(&self) {
        for _ in 0..2 {
            self.site.works("rm n1/fence/lost.fence");
            self.site.until("test -e n1/fence/lost.fence").await;
        }
    }

    /// A problem that lasts through an upgrade keeps its identity and its start.
    async fn check_problems(&self) {
        let recorded_value = self.recorded_json("problems.json");
        let now = self.site.works("leaseward api GET /v1/cluster");
        let now: Value = serde_json::from_str(&now).expect("JSON");
        assert!(
            includes(&now["problems"], &recorded_value),
            "the problems were {recorded_value}, and now are {}",
            now["problems"]
        );
    }

    /// The node finds its scheduled backup, and the recorded secret opens the CA in it.
    async fn check_scheduled_backup(&self) {
        self.site.until("leaseward backup ls | grep -e -ca.lwb").await;
        self.copy_scheduled_backup();
        self.site.works("leaseward backup verify scheduled.lwb --ca-unlock ca-unlock");
    }

    fn copy_scheduled_backup(&self) {
        let from = recorded(self.release).join(self.backend);
        self.site.works(&format!("install -m 600 {0}/scheduled.lwb {0}/ca-unlock .", from.display()));
    }

    async fn check_restored(mut self) {
        self.start_and_check().await;
        check_level(&self.site, FEATURE_LEVEL).await;
        self.check_objects_and_services().await;
        self.check_backlog(true).await;
    }

    async fn check_directory(mut self) {
        self.start_and_check().await;
        // The previous release's data waits for `node upgrade --finish`, so that a downgrade stays possible.
        check_level(&self.site, if self.has_level_30() { PREVIOUS_LEVEL } else { FEATURE_LEVEL }).await;
        renew_recorded_leases(&self.site);
        self.check_etcd_leases_and_history().await;
        if self.has_level_28() {
            self.check_problems().await;
        }
        self.check_objects_and_services().await;
        self.check_backlog(false).await;
        if self.has_level_28() {
            self.check_scheduled_backup().await;
        }
        if self.has_level_30() {
            self.check_fence_hook().await;
            self.site.works("leaseward token revoke alice --yes 2>&1 | grep 'join token spare'");
        }
    }
}

/// Keeps only the presence of the values that may change: text for people, a time that depends on the delivery, and the
/// cluster's ID after a restore.
fn comparable(mut body: Value, is_restored: bool) -> Value {
    let cluster = ["/cluster", "/0/labels/cluster"].into_iter().filter(|_| is_restored);
    for pointer in ["/text", "/0/annotations/summary", "/0/endsAt"].into_iter().chain(cluster) {
        if let Some(value) = body.pointer_mut(pointer) {
            *value = value.is_string().into();
        }
    }
    body
}

/// Runs each test on the recording of each release, as `TEST::from_COMMIT`.
macro_rules! for_each_release {
    ($($test:ident),+) => {$(
        mod $test {
            #[tokio::test]
            async fn from_07c39ee1() {
                super::$test("07c39ee1").await;
            }

            #[tokio::test]
            async fn from_9a650033() {
                super::$test("9a650033").await;
            }

            #[tokio::test]
            async fn from_14e99d1f() {
                super::$test("14e99d1f").await;
            }

            #[tokio::test]
            async fn from_3936adf4() {
                super::$test("3936adf4").await;
            }
        }
    )+};
}

for_each_release!(
    directory_opens_with_everything,
    snapshot_and_log_open_with_everything,
    database_opens_with_everything,
    backup_is_restored_with_everything,
    every_spec_key_is_still_accepted_and_equals_its_stored_value
);

async fn directory_opens_with_everything(release: &'static str) {
    let Some(node) = Node::new(release, "raft", "") else { return };
    node.check_directory().await;
}

async fn snapshot_and_log_open_with_everything(release: &'static str) {
    let Some(node) = Node::new(release, "raft", "") else { return };
    node.site.works("rm -r n1/state");
    node.check_directory().await;
}

async fn database_opens_with_everything(release: &'static str) {
    let Some(postgres) = Postgres::new().await else { return };
    let Some(node) = Node::new(release, "postgres", &load_database(&postgres, release).await) else { return };
    node.check_directory().await;
}

#[tokio::test]
async fn conversion_of_the_previous_release_finishes_its_upgrade() {
    let Some(postgres) = Postgres::new().await else { return };
    let Some(mut node) = Node::new("3936adf4", "postgres", &load_database(&postgres, "3936adf4").await) else { return };
    node.site.works("leaseward leasing convert --to raft --config n1.toml; sed -i '/^\\[leasing]/,+3d' n1.toml");
    node.site.start("n1");
    check_level(&node.site, FEATURE_LEVEL).await;
    node.site.until("test ! -e n1/finish-upgrade").await;
}

async fn backup_is_restored_with_everything(release: &'static str) {
    let Some(node) = Node::new(release, "raft", "") else { return };
    restore_backup(&node.site, release);
    node.check_restored().await;
}

#[tokio::test]
async fn scheduled_backup_of_9a650033_is_restored_with_its_ca() {
    restore_scheduled_backup("9a650033").await;
}

#[tokio::test]
async fn scheduled_backup_of_14e99d1f_is_restored_with_its_ca() {
    restore_scheduled_backup("14e99d1f").await;
}

#[tokio::test]
async fn scheduled_backup_of_3936adf4_is_restored_with_its_ca() {
    restore_scheduled_backup("3936adf4").await;
}

/// Nothing of the node is left, and the client still trusts only the recorded CA.
async fn restore_scheduled_backup(release: &'static str) {
    let Some(node) = Node::new(release, "raft", "") else { return };
    node.copy_scheduled_backup();
    node.site.works(
        "rm -r n1
        leaseward backup restore scheduled.lwb --to n1
        XDG_CONFIG_HOME=$PWD/elsewhere leaseward init --config n1.toml --no-start --ca-unlock ca-unlock",
    );
    node.check_restored().await;
}

async fn every_spec_key_is_still_accepted_and_equals_its_stored_value(release: &str) {
    let mut site = Site::new();
    let api = site.renumber("n1");
    site.configure("n1", &[], "[machine]\nenabled = false");
    site.works(&format!("tar --no-same-owner -xpzf {}", recorded(release).join("every-key.tar.gz").display()));
    site.start("n1");
    site.until(&format!("leaseward server get web --addr {api}")).await;
    // The default is now `[0]`, which is safe. This is the changelog's step for a hook that needs the old one.
    site.works("sed -i '/^hooks.pre_start.command/a hooks.pre_start.success_codes = [0, 4]' specs/servers/web.toml");
    site.works(&format!("leaseward diff -f specs --addr {api}"));
}
