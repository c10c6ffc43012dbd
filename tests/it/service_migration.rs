//! Services on real agents. The active instance writes timestamps, which show any overlap.

use std::fs;
use std::time::Duration;

use leaseward_tests::site::Site;
use leaseward_tests::stamps::Stamps;
use leaseward_tests::{Lab, Plan, victim};

use crate::backends::on_both_backends;

const EXAMPLE: &str = include_str!("../../config/examples/queue.toml");

/// The servers `a` on m1 and `b` on m2, and the service `queue`. Its commands also run the file `STEP-SERVER`.
struct Fixture {
    lab: Lab,
    stamps: Stamps,
}

impl Fixture {
    async fn start(ttl_seconds: u64, policy: &str) -> Self {
        Self::start_on(Plan { voters: 1, ..Plan::default() }, ttl_seconds, policy).await
    }

    async fn start_on(base: Plan, ttl_seconds: u64, policy: &str) -> Self {
        let lab = Lab::start(Plan { machines: 2, ttl: Duration::from_secs(ttl_seconds), ..base }).await;
        let fixture = Self { stamps: Stamps::at(&lab.dir().join("stamps")), lab };
        for (name, machine) in [("a", "m1"), ("b", "m2")] {
            let placement = format!("candidates = ['{machine}']\ncwd = {:?}", fixture.lab.dir());
            fixture
                .write(&format!("{name}.toml"), &format!("command = ['sleep', '600']\ngrace = '500ms'\n{placement}"));
            fixture.works(&format!("server apply -f {name}.toml"));
        }
        fixture.apply(&format!("candidates = ['a', 'b']\npolicy = '{policy}'"));
        fixture.active_on("a", 0).await;
        fixture
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.lab.dir().join(file), text).expect("written");
    }

    fn apply(&self, keys: &str) {
        let command = |step: &str, before: &str, after: &str| {
            format!("['sh', '-c', 's=$LEASEWARD_SERVER; {before} touch {step}-$s; . ./{step}-$s; {after}']")
        };
        let activate =
            command("activate", &format!("exec 9>$s; flock 9; echo $$ >&9; {:?} stamp stamps &", victim()), "");
        let deactivate = command("deactivate", "", "flock -n $s true || kill -TERM -$(cat $s); flock $s true");
        let check = format!("{{ command = {}, interval = '200ms', timeout = '20s' }}", command("check", "", ""));
        self.write("queue.toml", &format!("activate = {activate}\ndeactivate = {deactivate}\ncheck = {check}\n{keys}"));
        self.works("service apply -f queue.toml");
    }

    fn output(&self, line: &str) -> std::process::Output {
        let args: Vec<_> = ["--yes"].into_iter().chain(line.split(' ')).collect();
        self.lab.command(&args).current_dir(self.lab.dir()).output().expect("it starts")
    }

    /// Returns the standard error of a command.
    fn warning(&self, line: &str) -> String {
        String::from_utf8_lossy(&self.output(line).stderr).into_owned()
    }

    fn run(&self, line: &str) -> Result<String, String> {
        let output = self.output(line);
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    #[track_caller]
    fn works(&self, line: &str) -> String {
        self.run(line).expect(line)
    }

    async fn until(&self, line: &str, text: &str) {
        self.lab.until_some(text, async |_| self.run(line).ok().filter(|service| service.contains(text))).await;
    }

    /// `status` fails while the cluster is degraded.
    async fn until_problem(&self, text: &str) {
        let is_listed = || String::from_utf8_lossy(&self.output("status").stdout).contains(text);
        self.lab.until_some(text, async |_| is_listed().then_some(())).await;
    }

    /// Waits until the service executes on a server under a token above `after`, and returns that token.
    async fn active_on(&self, server: &str, after: u64) -> u64 {
        let status = format!("active on {server}");
        let token = async |_: &Lab| {
            // A look at the stamps is much cheaper than a command.
            self.stamps.tail().filter(|(newest, _)| *newest > after)?;
            let service: serde_json::Value = serde_json::from_str(&self.run("service get queue -o json").ok()?).ok()?;
            let token = service["token"].as_str()?.parse().ok()?;
            (service["status"] == status && token > after && self.stamps.tail()?.0 == token).then_some(token)
        };
        let token = self.lab.until_some(&status, token).await;
        self.stamps.exclusive();
        token
    }

    fn host_tokens(&self) -> String {
        self.works("server ls -o field=.token")
    }
}

on_both_backends!(service_moves_changes_and_is_removed_without_disturbing_its_hosts, slow_on_postgres);
async fn service_moves_changes_and_is_removed_without_disturbing_its_hosts(base: Plan) {
    let fixture = Fixture::start_on(base, 10, "exactly-once").await;
    let hosts = fixture.host_tokens();
    for line in ["service move queue --to b --dry-run", "server stop a --dry-run", "whatif machine m1 down"] {
        assert!(fixture.works(line).contains("service queue would move from a to b"), "{line}");
    }
    fixture.write("deactivate-a", "sleep 0.3");
    fixture.works("service move queue --to b");
    let token = fixture.active_on("b", 0).await;
    assert!(fixture.run("service move queue --to c").expect_err("refused").contains("not a candidate"));
    assert!(fixture.run("lease revoke service/queue").expect_err("refused").contains("belongs to the service"));

    fixture.apply("candidates = ['a', 'b']\ndeactivate_timeout = '1m'");
    assert_eq!(fixture.active_on("b", 0).await, token);
    fixture.write("deactivate-b", "echo \"[$MODE]\" >>modes");
    fixture.apply("candidates = ['a', 'b']\nenv.MODE = 'new'");
    fixture.active_on("b", token).await;
    assert!(fixture.run("server rm b").expect_err("refused").contains("service/queue names it"));
    fixture.apply("candidates = ['a']");
    fixture.active_on("a", token).await;
    assert_eq!(fs::read_to_string(fixture.lab.dir().join("modes")).expect("readable"), "[]\n[new]\n");
    assert_eq!(fixture.host_tokens(), hosts);
    fixture.works("server stop b");
    fixture.works("server rm b");

    fixture.works("service rm queue");
    fixture.works("server exec a -- flock -n a true");
    assert!(fixture.works("service history queue").ends_with("queue: removed"));
    fixture.works("lease acquire service/queue");
}

#[tokio::test]
async fn failed_check_activate_or_machine_moves_the_service_but_a_stop_does_not() {
    let mut fixture = Fixture::start(10, "failure-recovery").await;
    let token = fixture.active_on("a", 0).await;
    fixture.works("server stop a");
    fixture.until("service ls", "a is not running, and the policy").await;
    fixture.works("server start a");
    fixture.active_on("a", token).await;

    let hosts = fixture.host_tokens();
    fixture.write("check-a", "echo stalled; exit 1");
    let token = fixture.active_on("b", 0).await;
    fixture.until("service history queue", "health check failed: sh: exit 1; output: stalled").await;
    fixture.write("activate-a", "sleep 0.1; exit 3");
    let error = fixture.run("service move queue --to a").unwrap_err();
    assert!(error.contains("LW0380") && error.contains("activate failed: sh: exit 3"), "{error}");
    let token = fixture.active_on("b", token).await;

    fixture.write("typo.toml", "candidates = ['a']\nactivate = ['/missing']\ndeactivate = ['/missing']");
    assert!(fixture.run("service apply -f typo.toml").unwrap_err().contains("cannot run activate"));
    assert_eq!(fixture.host_tokens(), hosts);
    fixture.works("service rm typo");

    fixture.write("check-a", "");
    fixture.write("activate-a", "");
    fixture.lab.kill_machine(1);
    fixture.active_on("a", token).await;
}

#[tokio::test]
async fn failed_or_hanging_deactivate_kills_the_host_first() {
    let fixture = Fixture::start(10, "manual").await;
    for (from, to, script, limit, reason) in
        [("a", "b", "exit 1", "1m", "exit 1"), ("b", "a", "sleep 600", "300ms", "timed out")]
    {
        fixture.apply(&format!("candidates = ['a', 'b']\npolicy = 'manual'\ndeactivate_timeout = '{limit}'"));
        let hosts = fixture.host_tokens();
        fixture.write(&format!("deactivate-{from}"), script);
        fixture.works(&format!("service move queue --to {to}"));
        fixture.active_on(to, 0).await;
        fixture.until("service history queue", &format!("killing {from}: deactivate failed: sh: {reason}")).await;
        fixture.until(&format!("server get {from}"), "running").await;
        assert_ne!(fixture.host_tokens(), hosts);
    }
}

#[tokio::test]
async fn service_survives_restarts_of_its_host_and_of_the_agent() {
    let mut fixture = Fixture::start(20, "exactly-once").await;
    let (hosts, token) = (fixture.host_tokens(), fixture.active_on("a", 0).await);
    leaseward_tests::signal(
        fixture.works("server get a -o field=.pid").parse().unwrap(),
        rustix::process::Signal::KILL,
    );
    fixture.lab.until("it is activated again", async |_| Some(fixture.stamps.instances().len()), 2).await;
    assert_eq!(fixture.active_on("a", 0).await, token);

    fixture.lab.kill_agent(0);
    fixture.write("check-a", "touch checked");
    fixture.lab.start_machine(0);
    fixture.lab.until("the new agent checks it", async |lab| Some(lab.dir().join("checked").exists()), true).await;
    assert_eq!((fixture.active_on("a", 0).await, fixture.stamps.instances().len()), (token, 2));

    fixture.write("activate-b", "sleep 600");
    fixture.works("service move queue --to b --no-wait");
    fixture.lab.until_some("activate runs on b", async |_| fixture.stamps.after(token)).await;
    fixture.lab.kill_agent(1);
    fixture.lab.start_machine(1);
    fixture.active_on("a", token).await;
    fixture.until("service history queue", "deactivating on b: the agent restarted during activate").await;
    assert_eq!(fixture.host_tokens(), hosts);
}

#[tokio::test]
async fn service_that_moved_after_the_backup_is_restored_without_overlap() {
    let mut fixture = Fixture::start(10, "manual").await;
    fixture.works("backup create old.lwb");
    fixture.works("service move queue --to b");
    let token = fixture.active_on("b", 0).await;
    fixture.lab.kill_agent(1);
    fixture.lab.kill_voter(0);
    fs::remove_dir_all(fixture.lab.voter_data(0)).unwrap();
    fixture.works("backup restore old.lwb --to n1");
    fixture.lab.start_voter(0);
    fixture.active_on("a", token).await;
}

#[tokio::test]
async fn example_runs_in_a_secure_cluster_that_audits_writes_and_hides_secrets() {
    let mut site = Site::new();
    site.init("").await;
    site.join("m1", "member").await;
    site.until("leaseward machine get m1").await;
    for (name, machine) in [("app-1", "n1"), ("app-2", "m1")] {
        let spec =
            format!("command = ['sleep', '600']\ncandidates = ['{machine}']\ngrace = '1s'\ncwd = {:?}", site.path(""));
        fs::write(site.path(&format!("{name}.toml")), spec).unwrap();
    }
    fs::write(site.path("queue.toml"), EXAMPLE).unwrap();
    site.works("leaseward server apply -f app-1.toml -f app-2.toml; leaseward service apply -f queue.toml");
    site.works("leaseward service move queue --to app-2; flock -n queue-app-1.lock true");
    site.works("leaseward service history queue | grep 'inactive on app-1: deactivate succeeded'");
    site.until("leaseward server logs app-2 | grep \"token $(leaseward service get queue -o field=.token)\"").await;
    site.until("grep move_service n1/audit.log | grep service/queue").await;
    site.works("! grep report_service n1/audit.log");

    let spec = "candidates = ['app-1']\nactivate = ['sh', '-c', 'echo $KEY; exit 1']\ndeactivate = ['true']";
    fs::write(site.path("leak.toml"), format!("{spec}\nenv.KEY = 'hunter2'")).unwrap();
    site.fails("leaseward service apply -f leak.toml", "LW0380");
    site.until("leaseward status | grep 'service leak is not active'").await;
    site.works("leaseward token create viewer --role viewer >viewer.token");
    for read in ["service ls", "service get leak", "service history leak"] {
        assert!(site.works(&format!("leaseward {read} -o json")).contains("hunter2"), "{read}");
        assert!(!site.works(&format!("leaseward {read} -o json --token-file viewer.token")).contains("hunter2"));
    }
    assert!(!site.works("leaseward events --for service/leak -o json").contains("hunter2"));
    for write in ["apply -f queue.toml", "move queue --to app-1", "rm queue"] {
        site.fails(&format!("leaseward service {write} --token-file viewer.token"), "LW0403");
    }
    for (from, to, error) in [
        ("app-2", "app-9", "server/app-9 does not exist"),
        ("app-2", "app-1", "each once"),
        ("10s", "0s", "`deactivate_timeout` must be between"),
        ("/bin/sh", "", "`activate` must begin with a program"),
        ("policy", "polcy", "LW0103"),
    ] {
        fs::write(site.path("bad.toml"), EXAMPLE.replace(from, to)).unwrap();
        site.fails("leaseward service apply -f bad.toml", error);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_follow_and_the_highest_position_is_promoted() {
    let fixture = Fixture::start(10, "exactly-once").await;
    let token = fixture.active_on("a", 0).await;
    fixture.write("at-a", "1 5");
    fixture.write("at-b", "1 5");
    fixture.write("follow", "echo $LEASEWARD_PRIMARY $LEASEWARD_PRIMARY_ADDRESS $LEASEWARD_TOKEN.; exit 1");
    fixture.apply(
        "candidates = ['a', 'b']\nfollow = ['sh', 'follow']\nposition = ['sh', '-c', 'cat at-$LEASEWARD_SERVER']",
    );
    fixture.until("explain service/queue", &format!("a 127.0.0.1 {token}.")).await;
    assert!(fixture.run("service move queue --to b").expect_err("refused").contains("does not follow"));
    fixture.write("follow", "test $LEASEWARD_SERVER = b || sleep 600");
    fixture.until("explain service/queue", "follows the primary").await;
    fixture.works("service move queue --to b");
    let token = fixture.active_on("b", token).await;

    // The round has to cancel `follow` in a.
    fixture.write("at-a", "0");
    fixture.works("server kill b");
    fixture.until("explain service/queue", "at position 0").await;
    let advises_force = || fixture.run("explain service/queue").expect("explained").contains("--force");
    assert!(!advises_force(), "a is empty");
    assert!(
        fixture.warning("service move queue --to a --force --dry-run").contains("loses all data, because a is empty")
    );
    fixture.write("at-a", "1 4");
    fixture.until("explain service/queue", "--to a --force").await;

    fixture.write("at-b", "still loading");
    fixture.works("server start b");
    assert!(!advises_force(), "b may have more data");
    fixture.works("server kill b");
    fixture.until("explain service/queue", "--to a --force").await;
    let warning = fixture.warning("service move queue --to a --force");
    assert!(warning.contains("loses the writes from position 1:4 to 1:5, and any writes after 1:5 on b"), "{warning}");
    fixture.active_on("a", token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_is_checked_shown_and_repaired() {
    let fixture = Fixture::start(10, "exactly-once").await;
    fixture.write("follow", "echo >>follows");
    fixture.write("follow-check", "echo 4321");
    fixture.apply(
        "candidates = ['a', 'b']\nfollow = ['sh', 'follow']\nposition = ['echo', '1']\nmax_lag = 1000\n\
         follow_check = { command = ['sh', 'follow-check'], interval = '100ms', timeout = '20s' }",
    );
    fixture.until("service get queue", "4321").await;
    fixture.until_problem("its lag of 4321 exceeds `max_lag`").await;

    fixture.write("follow-check", "echo no link to $LEASEWARD_PRIMARY >&2; exit 1");
    fixture.until_problem("no link to a").await;
    fixture.until_problem("queue has no healthy replica").await;
    let follows = || fs::read_to_string(fixture.lab.dir().join("follows")).expect("follow has run").lines().count();
    fixture.lab.until_some("follow runs again", async |_| (follows() > 1).then_some(())).await;

    fixture.write("follow-check", "echo 987");
    fixture.until("explain service/queue", "follows the primary, with a lag of 987").await;
    assert!(!fixture.works("status").contains("service queue"));
}
