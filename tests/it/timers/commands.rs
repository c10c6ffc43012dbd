//! Timers' commands on a cluster with TLS, through the CLI.

use leaseward::timer::{Schedule, TimerSpec};
use leaseward_test_support::left_out;
use leaseward_tests::is_root;
use leaseward_tests::site::Site;

async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site
}

/// Defines a timer that runs only on request.
fn define(site: &Site, name: &str, keys: &str) {
    std::fs::write(site.path("spec.toml"), format!("name = '{name}'\ncron = '0 0 29 2 *'\n{keys}")).expect("written");
    site.works("leaseward timer apply -f spec.toml");
}

#[tokio::test]
async fn shipped_example_runs_on_each_machine_in_turn() {
    let mut site = site().await;
    site.join("m1", "member").await;
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../config/examples/report.toml");
    let applied = site.works(&format!("leaseward timer apply -f {example}; leaseward timer pause report"));
    assert_eq!(applied.split_once("Next runs:").expect("a list").1.matches("T03:00:00+0").count(), 5, "{applied}");
    for machine in ["n1", "m1"] {
        site.until(&format!("leaseward timer run report | grep -x 'report report@manual-[0-9]* from {machine}'")).await;
    }
    site.works("leaseward timer history report | grep ' m1 .* succeeded  *0 .* from m1'");
    site.works("leaseward timer ls | grep paused; leaseward timer resume report; leaseward timer rm report");
    site.fails("leaseward timer history report", "LW0404");
    site.works("leaseward events --for timer/report | grep 'timer report removed'");
}

#[tokio::test]
async fn history_shows_why_a_run_failed() {
    let site = site().await;
    let field = |name: &str| site.works(&format!("leaseward timer history a/b -o field=.{name}"));
    define(
        &site,
        "a/b",
        "retries = 1\nretry_delay = '1ms'\ncommand = ['sh', '-c', 'printf $LEASEWARD_RUN_ID >&2; exit 3']",
    );
    site.fails("leaseward timer run a/b", "failed on n1 with exit code 3");
    site.works("leaseward status | grep 'timer a/b failed'");
    assert_eq!((&*field("attempt"), &*field("exit_code"), field("output")), ("1\n2", "3\n3", field("run_id")));
    for (keys, expected) in [
        ("command = ['/no/program']", "failed .*No such file"),
        ("timeout = '1s'\nstop_grace = '100ms'\ncommand = ['sh', '-c', 'trap \"\" TERM; sleep 600']", "timed-out"),
        (r"command = ['sh', '-c', 'seq 200000; printf \\377\\033end; exit 1']", "failed .*end"),
    ] {
        define(&site, "a/b", keys);
        site.fails("leaseward timer run a/b", "LW0390");
        assert!(!site.works(&format!("leaseward timer history a/b | tail -1 | grep '{expected}'")).contains('\x1b'));
    }
    assert!(field("output").contains("[truncated]") && field("output").len() < 5_000);
}

#[tokio::test]
async fn job_waits_for_its_config_reads_its_env_file_and_logs_all_output() {
    let mut site = site().await;
    site.join("m1", "member").await;
    let keys = "config = ['app']\ncommand = ['sh', '-c', 'echo $LEASEWARD_MACHINE ${#SECRET}; seq 5000']";
    define(&site, "a/b", &format!("{keys}\nenv_file = {:?}", site.path("job.env")));
    site.until("leaseward status | grep 'timer a/b has no machine: m1: config/app is missing'").await;
    site.fails("leaseward timer logs a/b", "has not run yet");

    site.works(
        "echo SECRET=hunter2 >job.env; mkdir app; echo a >app/a; leaseward machine label m1 app=yes
         leaseward config policy app members.app=yes; leaseward config publish app --from app",
    );
    site.works("leaseward timer run a/b; leaseward timer run a/b");
    site.until("leaseward timer logs a/b --lines 20000 | grep -cx 5000 | grep -x 2").await;
    let log = site.works("leaseward timer logs a/b --lines 20000");
    assert_eq!((log.matches(", attempt 1\nm1 7\n1\n2\n").count(), log.lines().count()), (2, 10_005));
    site.fails("leaseward timer logs a/b --machine n1", "has no logs on n1");
    let shown = site.works("leaseward timer get a/b -o toml; leaseward timer history a/b -o json");
    assert!(shown.contains("job.env") && !shown.contains("hunter2"), "{shown}");

    site.works("rm job.env");
    site.fails("leaseward timer run a/b", "LW0390");
    site.works("leaseward timer history a/b | tail -1 | grep 'read env_file'");
}

#[tokio::test]
async fn command_has_a_clean_environment_and_leaves_no_process() {
    let site = site().await;
    let lock = site.path("lock").display().to_string();
    let script =
        format!("exec 9>{lock}; flock 9; setsid -f sleep 600; echo $A $PWD $LEASEWARD_YES $LEASEWARD_LEASE; cat");
    define(&site, "a", &format!("env.A = 'x'\ncwd = '/usr'\ncommand = ['sh', '-c', '{script}']"));
    let output = site.works("leaseward timer run a; flock -n lock true");
    assert!(
        output.starts_with("x /usr timer/a\n") && output.contains("killed 1 background process (sleep)"),
        "{output}"
    );
    site.fails("leaseward lease acquire timer/a", "belongs to a timer");
    site.works("leaseward lease acquire timer/other");

    define(&site, "a", &format!("command = ['flock', '{lock}', 'sleep', '600']"));
    site.works("leaseward timer run a --no-wait");
    site.until("! flock -n lock true").await;
    site.works("leaseward timer rm a; flock -w 30 lock true");
    if !is_root() {
        return left_out!("`user` needs root");
    }
    define(&site, "b", "user = 'nobody'\ncommand = ['sh', '-c', 'id -un >/dev/stderr']");
    assert_eq!(site.works("leaseward timer run b"), "nobody");
}

#[tokio::test]
async fn stop_lets_every_process_clean_up_and_is_final() {
    let site = site().await;
    let job =
        "trap 'until test -e end; do sleep 0.1; done; rm began; exit' TERM; : >began; while :; do sleep 0.1; done";
    std::fs::write(site.path("job"), job).expect("written");
    let keys = "retries = 3\nstop_grace = '1h'\ncommand = ['sh', '-c', 'setsid sh job; true']";
    define(&site, "a", &format!("cwd = '{}'\n{keys}", site.path("").display()));
    site.works("leaseward timer stop a 2>&1 | grep 'no run'; leaseward timer run a --no-wait");
    site.until("test -e began").await;
    site.works("leaseward timer stop a --no-wait; leaseward timer get a | grep stopping");
    site.works("touch end; leaseward timer stop a; test ! -e began; leaseward timer get a | grep scheduled");
    assert_eq!(site.works("leaseward timer history a -o field=.result"), "stopped");

    define(&site, "unhandled", "");
    let stop = "while kill -0 $$; do leaseward timer stop unhandled --no-wait || true; sleep 0.1; done";
    site.fails(&format!("({stop}) >/dev/null 2>&1 & leaseward timer run unhandled"), "cancelled before it started");
}

#[tokio::test]
async fn background_process_that_outlasts_the_timeout_does_not_fail_the_run() {
    let site = site().await;
    define(&site, "a", "timeout = '10s'\nstop_grace = '10s'\ncommand = ['sh', '-c', 'trap \"\" TERM; sleep 600 &']");
    assert!(site.works("leaseward timer run a").contains("killed 1 background process"));
}

#[tokio::test]
async fn stale_pid_file_names_no_process_of_a_later_run() {
    let site = site().await;
    let file = site.path("pid").display().to_string();
    let script = format!("if read pid <{file}; then ! kill -0 $pid; else echo $$ >{file}; fi");
    define(&site, "a", &format!("command = ['sh', '-c', '{script}']"));
    site.works("leaseward timer run a; test -s pid");
    site.until("leaseward timer run a").await;
}

/// Tries one spec for each layer that can refuse it.
fn bad_specs_are_refused_with_the_cause(site: &Site) {
    for (spec, cause) in [
        ("", "exactly one of `cron` and `every`"),
        ("every = '1s'\n\nretrys = 1", "line 3"),
        ("every = '1s'\nrequires_fence = 'F0'", "needs `grace`"),
        ("every = '1s'\nname = 'a b'", "not a valid name"),
        ("cron = '@daily'\ntime_zone = 'localtime'", "use an IANA name"),
        ("every = '1h'\nrandom_delay = '367d'", "line 2: `random_delay` must be at most"),
        ("cron = '0 0 31 4 *'", "never matches"),
    ] {
        std::fs::write(site.path("bad.toml"), spec).expect("written");
        site.fails("leaseward timer apply -f bad.toml", cause);
    }
    site.fails(r#"leaseward api PUT /v1/timers/a '{"cron": "soon"}'"#, "LW0101");
    site.fails(r#"leaseward api PUT /v1/timers/a '{"cron": "@daily", "time_zone": "posixrules"}'"#, "IANA");
    assert_eq!(site.works("leaseward timer ls -o name"), "");
}

#[tokio::test]
async fn apply_refuses_bad_specs_reads_standard_input_and_warns() {
    let site = site().await;
    bad_specs_are_refused_with_the_cause(&site);
    specs_come_from_standard_input_and_doubtful_ones_get_warnings(&site).await;
}

async fn specs_come_from_standard_input_and_doubtful_ones_get_warnings(site: &Site) {
    for (kind, keys, misplaced) in [
        ("timer", "cron = '5/15 3 */2 * 1'\nrandom_delay = '1h'\ncommand = ['true']", "user"),
        ("server", "command = ['true']", "cwd"),
        ("service", "candidates = ['a']\nactivate = ['true']\ndeactivate = ['true']", "policy"),
    ] {
        std::fs::write(site.path("spec"), format!("name = 'a'\n{keys}\n[env]\nUSER = 'x'\n{misplaced} = 'x'"))
            .expect("written");
        let apply = format!("leaseward {kind} apply --no-wait -f -");
        site.fails(&format!("tail -n +2 spec | {apply}"), "has no `name`");
        site.until(&format!("{apply} <spec 2>said")).await;
        let output = site.works("grep 'is under .env.' said");
        assert!(output.lines().count() == 1 && output.contains(misplaced), "{output}");
    }
    let details = site.works("leaseward timer get a 2>&1");
    for text in ["5/15 3", "T03:20:00", "Vixie", "`random_delay` 1h exceeds"] {
        assert!(details.contains(text), "{details}");
    }
    site.fails("leaseward service apply -f - -f - <spec", "only once");
    site.works("echo 'templates = true' | leaseward config policy app -f -");
    site.fails("true | leaseward config policy app -f -", "is empty");
    site.works("leaseward config policy app | grep 'templates = true'");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_runs_only_its_own_handlers_and_sees_no_secrets() {
    let site = site().await;
    define(&site, "app/command", "env.KEY = 'secret'\ncommand = ['printenv', 'KEY']");
    assert_eq!(site.works("leaseward timer run app/command"), "secret");
    let holder = site.program("app", "holder:timer/app/").await;
    let spawn = |name| holder.timer(name).cron("0 0 29 2 *").spawn(|_| async { Ok(()) });
    let _handler = spawn("app/own").await.expect("allowed");
    site.works("leaseward timer run app/own");
    assert_eq!(spawn("other").await.unwrap_err().code(), "LW0403");
    assert!(spawn("app/command").await.unwrap_err().to_string().contains("has a command"));
    let mut spec = TimerSpec::new(Schedule::Every(1_000));
    spec.command = vec!["true".into()];
    assert_eq!(holder.timer("app/new").apply(spec.clone()).await.unwrap_err().code(), "LW0403");
    assert_eq!(holder.timer("app/command").history().await.unwrap_err().code(), "LW0403");
    for path in ["", "/app%2Fcommand", "/app%2Fcommand/history"] {
        let url = format!("https://{}/v1/timers{path}", site.api("n1"));
        let output = site.works(&format!("curl -sf --cacert app.pem --oauth2-bearer $(cat app.token) {url}"));
        assert!(output.contains("succeeded") && !output.contains("secret"), "{output}");
    }
    site.program("ops", "operator").await.timer("app/new").apply(spec).await.expect("allowed");
    site.until("leaseward timer history app/new | grep succeeded").await;
}

#[tokio::test]
async fn drain_waits_for_a_run() {
    let site = site().await;
    let script = format!("cd {}; touch began; until test -e end; do sleep 0.1; done", site.path("").display());
    define(&site, "a", &format!("command = ['sh', '-c', '{script}']"));
    site.works("leaseward timer run a --no-wait");
    site.until("test -e began").await;
    site.until("leaseward machine drain n1 -m repair --timeout 1s 2>&1 | grep 'timed out'").await;
    site.works(
        "(sleep 0.5; touch end) & leaseward machine drain n1 -m repair; leaseward timer history a | grep succeeded",
    );
}
