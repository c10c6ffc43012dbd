//! Tests notifications with real receivers: a web server, commands and Alertmanager.

mod delivery;
mod problems;
mod secrets;

use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command};

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::{eventually, free_port};
use serde_json::Value;

const WEBHOOK: &str = concat!("python3 ", env!("CARGO_MANIFEST_DIR"), "/it/notify/receiver.py $PORT");

/// A program that listens on `$PORT`.
struct Listener {
    process: Child,
    port: u16,
}

impl Listener {
    async fn start(site: &Site, line: &str) -> Self {
        Self::start_on(site, line, free_port()).await
    }

    async fn start_on(site: &Site, line: &str, port: u16) -> Self {
        let script = format!("exec {line} 2>log/$PORT");
        let process =
            Command::new("sh").args(["-c", &script]).env("PORT", port.to_string()).current_dir(site.path("")).spawn();
        let listener = Self { process: process.expect("a shell"), port };
        eventually(line, async || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
        listener
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

async fn site_with(programs: &str) -> Option<Site> {
    let mut site = Site::new();
    site.run(&format!("for it in {programs}; do command -v $it; done"))
        .inspect_err(|_| left_out!("needs {programs}"))
        .ok()?;
    site.init("").await;
    Some(site)
}

fn apply(site: &Site, kind: &str, name: &str, spec: &str) {
    fs::write(site.path(&format!("{name}.toml")), spec).expect("written");
    site.works(&format!("leaseward {kind} apply -f {name}.toml"));
}

fn received(site: &Site) -> Vec<Value> {
    fs::read_to_string(site.path("received")).unwrap_or_default().lines().flat_map(serde_json::from_str).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_arrive_in_order_after_an_outage_and_the_loss_of_the_leader() {
    let Some(mut site) = site_with("python3").await else { return };
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    site.works("echo 503 >status");
    let hook = Listener::start(&site, WEBHOOK).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    apply(&site, "notify", "ops", &format!("url = 'http://127.0.0.1:{}/hunter2'\nsecret = 'hunter2'", hook.port));
    apply(&site, "notify", "hung", &format!("url = 'http://{}'\ntimeout = '5m'", silent.local_addr().unwrap()));
    apply(&site, "server", "web", "command = ['sleep', '600']\ncandidates = ['n2', 'n3']");
    apply(&site, "timer", "job", "cron = '0 3 29 2 *'\ncommand = ['false']\ncandidates = ['n1']");
    site.until("leaseward node transfer-leader --to n2").await;
    site.fails("leaseward timer run job", "LW0390");
    site.until("leaseward status 2>&1 | grep 'receiver ops is failing.*503'").await;
    for object in ["receiver/ops", "notify/ops"] {
        let explained = site.works(&format!("leaseward explain {object}"));
        assert!(
            explained.contains("ops is FAILING") && explained.contains("503") && !explained.contains("hunter2"),
            "{explained}"
        );
    }

    site.kill("n2");
    site.until("test $(leaseward notify get ops -o field=.pending) -ge 2").await;
    site.works("echo 204 >status");
    for event in ["timer_failed", "voter_lost", "machine_lost", "failover"] {
        site.until(&format!("grep '\"status\": 204.*\"{event}\"' received")).await;
    }
    let mut requests = received(&site);
    assert!(requests.iter().all(|it| it["is_signed"] == true && it["id"] == it["body"]["id"]), "{requests:?}");
    requests.dedup_by_key(|it| it["body"].clone());
    assert!(requests.iter().zip(1_u64..).all(|(it, number)| it["body"]["sequence"] == number), "{requests:?}");
    let failover = &requests.iter().find(|it| it["body"]["event"] == "failover").unwrap()["body"];
    assert_eq!(["subject", "from", "to"].map(|key| &failover[key]), ["web", "n2", "n3"]);
    let output = site.works("leaseward status 2>&1 || true; leaseward events -o json; cat log/n?");
    assert!(!output.contains("hunter2") && !output.contains("receiver ops is failing"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_is_verified_and_only_an_admin_sees_or_changes_a_spec() {
    let Some(site) = site_with("python3 openssl").await else { return };
    site.works(
        "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext subjectAltName=IP:127.0.0.1'
        $new -subj /CN=ca -keyout ca.key -out ca.pem
        $new -subj /CN=hook -keyout hook.key -out hook.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE
        echo 200 >status; echo hunter2 >bearer",
    );
    let ca = format!("ca_file = {:?}", site.path("ca.pem"));
    let bearer = format!("{ca}\nbearer_token_file = {:?}", site.path("bearer"));
    for certificate in ["hook", "ca"] {
        let hook = Listener::start(&site, &format!("{WEBHOOK} {certificate}.pem {certificate}.key")).await;
        for (host, more, expected) in [
            ("127.0.0.1", "", Err("TLS handshake failed")),
            ("localhost", ca.as_str(), Err("not valid for name")),
            ("a:%40@127.0.0.1", ca.as_str(), Ok("Basic YTpA")),
            ("127.0.0.1", bearer.as_str(), Ok("Bearer hunter2")),
        ] {
            apply(&site, "notify", "ops", &format!("url = 'https://{host}:{}/a?hunter2'\n{more}", hook.port));
            match expected {
                Err(error) => site.fails("leaseward notify test ops", error),
                Ok(header) => {
                    site.works("leaseward notify test ops");
                    let request = received(&site).pop().unwrap();
                    assert_eq!([&request["authorization"], &request["path"]], [header, "/a?hunter2"]);
                }
            }
        }
    }

    site.works("leaseward notify get ops -o toml | grep hunter2; leaseward token create op --role operator --to op");
    for command in ["apply -f ops.toml", "test ops", "rm ops", "get ops -o toml"] {
        site.fails(&format!("leaseward --token-file op notify {command}"), "LW0403");
    }
    let output = site.works(
        "for path in receivers receivers/ops; do leaseward --token-file op api GET /v1/$path; done
        for command in ls 'get ops' 'apply -f ops.toml --dry-run'; do leaseward notify $command -o json 2>&1; done",
    );
    assert!(!output.contains("hunter2"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_gets_the_event_and_is_killed_at_its_timeout() {
    let Some(site) = site_with("flock").await else { return };
    let define = |script: &str, timeout: &str| {
        let script = format!("cd {}; {script}", site.path("").display());
        apply(&site, "notify", "ops", &format!("command = ['sh', '-c', {script:?}]\ntimeout = '{timeout}'"));
    };
    define("cat >received; echo $LEASEWARD_EVENT $LEASEWARD_EVENT_SUBJECT $LEASEWARD_YES >variables", "1m");
    assert_eq!(site.works("leaseward notify test; cat variables"), "test ops");
    assert_eq!(received(&site)[0]["event"], "test");
    define("seq 100000; echo no mailbox >&2; exit 3", "1m");
    site.fails("leaseward notify test ops", "3; its last line: no mailbox");
    define("flock lock sleep 600 & wait", "500ms");
    site.fails("leaseward notify test ops", "timed out after 500ms");
    site.until("flock -n lock true").await;
    apply(&site, "notify", "ops", "command = ['/no/such/program']");
    site.fails("leaseward notify test ops", "cannot start the command");
    site.fails("leaseward notify rm ops; leaseward notify test", "has no receiver");
}
