//! `leasing.max_ttl` and `leasing.max_grace` limit every time that a recovery must outwait.

use std::fs;
use std::time::Duration;

use leaseward::Cluster;
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::server::ServerSpec;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, MachineName, ServerName};
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan, eventually};
use reqwest::Method;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_above_the_caps_are_refused_through_every_node() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(Plan { machines: 1, ..super::pair(&postgres) }).await;
    let commands = |excess: u64| {
        let spec = Box::new(ServerSpec { grace_ms: Some(2_000 + excess), ..ServerSpec::new(["true"]) });
        let put = Command::PutServer { server: ServerName::new("web").unwrap(), spec, if_version: None };
        let watchdog = OpenMachine {
            machine: MachineName::new("m9").unwrap(),
            incarnation: Incarnation { boot_id: "boot".into(), instance: 1 },
            profile: MachineProfile { watchdog_ms: Some(1_000 + excess), ..MachineProfile::default() },
            swept: false,
            ttl_ms: 1_000,
        };
        let atomic = Command::Atomic { conditions: Vec::new(), commands: vec![put.clone()] };
        [
            Command::OpenSession { name: "s".into(), ttl_ms: 10_000 + excess },
            Command::OpenMachine(watchdog),
            put,
            atomic,
        ]
    };
    for (fits, exceeds) in commands(0).into_iter().zip(commands(1)) {
        lab.client().write(fits).await.unwrap();
        for voter in 0..2 {
            assert_eq!(lab.client_of(voter).write(exceeds.clone()).await.unwrap_err().code(), "LW0644");
        }
    }
    let delayed = Cluster::with_client(lab.client()).lease("x").unwrap().lock_delay(Duration::from_secs(3));
    assert_eq!(delayed.acquire().await.unwrap_err().code(), "LW0644");
    assert!(lab.run(&["lease", "acquire", "x", "--ttl", "11s"]).2.contains("leasing.max_ttl"));
    let timer = json!({ "cron": "0 3 * * *", "command": ["true"], "grace": "3s" });
    let (status, problem) = lab.call(Method::PUT, "/v1/timers/report", Some(&timer)).await.unwrap();
    assert_eq!((status / 100, &problem["code"]), (4, &json!("LW0644")), "{problem}");

    lab.kill_machine(0);
    let (settings, log) = (lab.dir().join("m1.toml"), lab.dir().join("log/m1.log"));
    fs::write(&settings, fs::read_to_string(&settings).unwrap().replace("\"10000ms\"", "\"11s\"")).unwrap();
    lab.start_machine(0);
    eventually("the agent logs the cause", async || fs::read_to_string(&log).unwrap().contains("leasing.max_ttl"))
        .await;
}
