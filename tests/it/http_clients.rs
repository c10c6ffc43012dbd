//! Tests the HTTP API with outside clients: one generated from the OpenAPI document, and the programs of the guide.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use leaseward_http::model;
use leaseward_test_support::left_out;
use leaseward_tests::short_times::assert_within;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, eventually};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::backends::on_both_backends;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The guide's programs in `config/examples`: the language, the interpreter and the file.
const PROGRAMS: [(&str, &str, &str); 2] = [("bash", "bash", "hold.sh"), ("python", "python3", "hold.py")];

const TTL: Duration = Duration::from_secs(6);

fn installed(tools: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let missing = tools.iter().find(|tool| !std::env::split_paths(&path).any(|dir| dir.join(tool).exists()));
    missing.inspect(|tool| left_out!("{tool} is not installed (see tests/README.md)")).is_none()
}

fn save_programs(dir: &Path) {
    for (_, _, file) in PROGRAMS {
        fs::copy(format!("{ROOT}/config/examples/{file}"), dir.join(file)).expect("copied");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_client_holds_a_lease_and_moves_a_server() {
    if !installed(&["openapi-spec-validator", "openapi-python-client", "curl", "jq"]) {
        return;
    }
    let mut site = Site::new();
    site.init("").await;
    site.join("m2", "member").await;
    site.works(
        "leaseward cert ca >ca.pem
        leaseward token create pay --role admin --to admin.token
        leaseward token create nightly --role holder:batch/ --to nightly.token
        mkdir set; echo text >set/file; leaseward config publish pay --from set -m first",
    );
    let (path, api) = (std::env::var("PATH").expect("a PATH"), site.api("n1"));
    let setup = format!("export PATH='{path}' NODES=https://{api} CURL_CA_BUNDLE=ca.pem SSL_CERT_FILE=ca.pem");
    site.works(&format!(
        "{setup}
        curl -fsS $NODES/v1/openapi.json >openapi.json
        openapi-spec-validator openapi.json
        openapi-python-client generate --path openapi.json --meta none --output-path leaseward_client --fail-on-warning
        PYTHONPATH=. python3 '{ROOT}/tests/clients/generated_client.py'"
    ));

    save_programs(&site.path(""));
    for (_, interpreter, file) in PROGRAMS {
        let hold = format!("{setup} LEASEWARD_TOKEN_FILE=nightly.token; {interpreter} {file}");
        assert!(site.works(&format!("{hold} batch/nightly 10 2")).contains("step 2, token "));
        site.fails("leaseward lease get batch/nightly", "does not exist");
        site.fails(&format!("{hold} forbidden 10 2"), "exit status: 76");
    }
}

#[test]
fn guide_programs_pass_the_linters() {
    let dir = tempfile::tempdir().expect("a directory");
    save_programs(dir.path());
    for line in [&["shellcheck", "hold.sh"][..], &["ruff", "check", "hold.py"], &["mypy", "--strict", "hold.py"]] {
        if installed(&line[..1]) {
            let output = Command::new(line[0]).args(&line[1..]).current_dir(&dir).output().expect("it starts");
            assert!(output.status.success(), "{line:?}: {}", String::from_utf8_lossy(&output.stdout));
        }
    }
}

/// A program of the guide that works until it loses its lease.
struct Holder {
    lease: String,
    output: PathBuf,
    child: Child,
}

impl Holder {
    fn start_both(lab: &Lab, prefix: &str) -> [Self; 2] {
        let nodes: Vec<_> = (0..lab.voter_count()).map(|voter| format!("http://{}", lab.api(voter))).collect();
        PROGRAMS.map(|(language, interpreter, file)| {
            let (lease, output) = (format!("{prefix}/{language}"), lab.dir().join(format!("{prefix}-{language}")));
            let child = Command::new(interpreter)
                .args([file, &lease, &TTL.as_secs().to_string(), "100000"])
                .current_dir(lab.dir())
                .env("NODES", nodes.join(" "))
                .env("no_proxy", "*")
                .env_remove("LEASEWARD_TOKEN_FILE")
                .stdout(File::create(&output).expect("a file"))
                .stderr(File::create(lab.dir().join(format!("log/{prefix}-{language}.log"))).expect("a file"))
                .spawn()
                .expect("it starts");
            Self { lease, output, child }
        })
    }

    fn steps(&self) -> usize {
        fs::read_to_string(&self.output).expect("its output").lines().count()
    }

    async fn works(&self) {
        let before = self.steps();
        eventually(&format!("the holder of {} works", self.lease), async || self.steps() > before).await;
    }

    /// Checks that the program reports the loss, and took no step later than `limit` after `marker` was written.
    async fn stops_within(&mut self, limit: Duration, marker: &Path) {
        eventually("the holder exits", async || self.child.try_wait().expect("a status").is_some()).await;
        assert_eq!(self.child.wait().expect("a status").code(), Some(75), "{}", self.lease);
        let written = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).expect("a time");
        assert!(written(&self.output) < written(marker) + limit, "the holder of {} worked too long", self.lease);
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn acquire(lab: &Lab, lease: &str, ttl: &str) -> String {
    lab.works(&["lease", "acquire", lease, "--ttl", ttl, "-o", "field=.token"]).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_release_is_not_reported_as_a_missed_renewal() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let request = json!({ "holder": "http", "ttl": "10s" });
    let (_, lease) = lab.call(Method::PUT, "/v1/leases/http", Some(&request)).await.expect("a response");
    let release = format!("/v1/leases/http?token={}", lease["token"].as_str().expect("a token"));
    assert_eq!(lab.call(Method::DELETE, &release, None).await.expect("a response").0, 204);
    lab.works(&["lease", "release", "cli", "--token", &acquire(&lab, "cli", "10s")]);
    assert!(lab.cli(&["run", "--lease", "run", "--ttl", "10s", "--", "true"]).status.success());
    let library = leaseward::Cluster::with_client(lab.client())
        .lease("library")
        .expect("a name")
        .ttl(lab.ttl())
        .acquire()
        .await
        .expect("the lease");
    library.release().await.expect("released");

    let open = async |lab: &Lab| Some(lab.list_at(0, "/v1/sessions").await?.len());
    lab.until("all sessions end", open, 0).await;
    let events: Value = lab.get("/v1/events?kinds=session").await.expect("events");
    let mut ends: Vec<_> =
        events["items"].as_array().expect("items").iter().filter_map(|event| event["data"]["why"].as_str()).collect();
    ends.sort_unstable();
    assert_eq!(ends, ["ended", "ended", "idle", "idle"]);
    for log in fs::read_dir(lab.dir().join("log")).expect("logs") {
        let log = fs::read_to_string(log.expect("a log").path()).expect("text");
        assert!(!log.contains("not renewed"), "{log}");
    }
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn guide_programs_wait_survive_a_frozen_node_and_stop_when_the_lease_is_lost() {
        if !installed(&["python3", "curl", "jq"]) {
            return;
        }
        let mut lab = Lab::start(Plan::default()).await;
        save_programs(lab.dir());
        let marker = lab.dir().join("marker");
        let tokens = PROGRAMS.map(|(language, ..)| acquire(&lab, &format!("revoked/{language}"), "10m"));
        let mut survivors = Holder::start_both(&lab, "kept");
        for (holder, token) in Holder::start_both(&lab, "revoked").iter_mut().zip(tokens) {
            let path = format!("/v1/leases/{}", holder.lease);
            lab.until("it queues", async |lab| Some(lab.get::<model::Lease>(&path).await?.waiting.len()), 1).await;
            assert_eq!(holder.steps(), 0);
            lab.works(&["lease", "release", &holder.lease, "--token", &token]);
            holder.works().await;
            lab.works(&["lease", "revoke", &holder.lease]);
            fs::write(&marker, "revoked").expect("written");
            holder.stops_within(TTL / 2, &marker).await;
        }

        lab.signal_voter(0, Signal::STOP);
        let frozen = Instant::now();
        while frozen.elapsed() < TTL {
            for holder in &survivors {
                holder.works().await;
            }
        }

        (0..3).for_each(|voter| lab.kill_voter(voter));
        fs::write(&marker, "unreachable").expect("written");
        for holder in &mut survivors {
            holder.stops_within(TTL, &marker).await;
        }
    }

    on_both_backends!(every_node_reports_the_remaining_time);
    async fn every_node_reports_the_remaining_time(base: Plan) {
        let lab = Lab::start(base).await;
        acquire(&lab, "job", "1m");
        let session =
            lab.get::<model::Lease>("/v1/leases/job").await.and_then(|lease| lease.session).expect("a session");
        let remaining = async |voter: usize, path: &str| {
            let read = async |lab: &Lab| {
                let body = lab.get_at(voter, path).await?;
                body.pointer("/items/0").unwrap_or(&body)["remaining"].as_str()?.parse::<model::Duration>().ok()
            };
            lab.until_some(&format!("voter {voter} reports the time at {path}"), read).await.millis()
        };
        for voter in 0..lab.voter_count() {
            for path in ["leases/job", "leases", &format!("sessions/{}", session.0), "sessions"] {
                for consistency in ["linearizable", "stale"] {
                    let left = remaining(voter, &format!("/v1/{path}?consistency={consistency}")).await;
                    assert!((1..=60_000).contains(&left), "{path}: {left}");
                }
            }
            // A stall or an election extends the deadline, so one comparison may fail.
            eventually("the node reports less than the leader did before", async || {
                let before = remaining(lab.leader().await, "/v1/leases/job").await;
                remaining(voter, "/v1/leases/job").await < before
            })
            .await;
        }

        let follower = (lab.leader().await + 1) % lab.voter_count();
        (0..lab.voter_count())
            .filter(|voter| *voter != follower)
            .for_each(|voter| lab.signal_voter(voter, Signal::STOP));
        let begun = Instant::now();
        assert_eq!(lab.get_at(follower, "/v1/leases/job?consistency=stale").await.expect("the lease")["state"], "held");
        assert_within("a node without a leader responds", begun, Duration::from_secs(3));
    }
}
