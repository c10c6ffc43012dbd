//! Actions on running servers, and config reloads that reach them.

use std::fs;

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::{free_port, is_root};

/// Returns a site with the machine `n1`.
async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site
}

/// Writes `web.toml`, for a shell script that runs in the site's directory.
fn define(site: &Site, script: &str, more: &str) {
    let spec =
        format!("command = ['sh', '-c', {script:?}]\ncwd = {:?}\nrequires_fence = 'F0'\ngrace = '1s'", site.path(""));
    fs::write(site.path("web.toml"), format!("{spec}\n{more}")).expect("written");
}

/// Returns the directory of the set `app` on a machine.
fn set_dir(site: &Site, machine: &str) -> String {
    site.path(machine).join("agent/config/app").display().to_string()
}

const APPLY: &str = "leaseward server apply -f web.toml";

#[tokio::test]
async fn exec_and_reload_run_once_in_the_server_for_operators_only() {
    let mut site = site().await;
    site.join("m2", "member").await;
    define(&site, "exec sleep 600", "candidates = ['m2']\nenv.COLOUR = 'red'\nreload = ['touch', 'reloaded']");
    site.works(APPLY);
    let exec = "leaseward server exec web";
    site.fails(&format!(r"{exec} -- sh -c 'printf \\377; echo $COLOUR >&2; exit 42' >out 2>err"), "status: 42");
    assert_eq!((fs::read(site.path("out")).unwrap(), site.works("cat err")), (vec![255], "red".into()));
    site.fails(&format!("{exec} --timeout 300ms -- sleep 60"), "was killed");
    site.fails(&format!("{exec} -- /missing"), "/missing");
    site.works(&format!("{exec} -- seq 100000 2>err >out; grep truncated err; grep -x 100000 out"));
    // The first command spans several polls, and ends only if another one can run concurrently.
    site.works(&format!(
        "{exec} -- sh -c 'echo x >>runs; until test -e go; do sleep 0.1; done' &
         {exec} -- sh -c 'sleep 2.5; touch go'; wait $!"
    ));
    assert_eq!(site.works("cat runs"), "x");

    site.works("leaseward token create ci --role 'publisher:*' >ci.token");
    for (verb, rest) in [("exec", "-- touch reloaded"), ("reload", ""), ("kill", ""), ("suspend", "")] {
        site.works(&format!("leaseward server {verb} web --dry-run {rest}"));
        site.fails(&format!("leaseward server {verb} web --token-file ci.token {rest}"), "LW0403");
    }
    site.works("test ! -e reloaded; leaseward server reload web; test -e reloaded");
    site.until("grep -h server/web $(find n1 -name 'audit*' -type f) >audit; grep exec audit; grep reload audit").await;

    if site.run("command -v curl").is_err() {
        return left_out!("repeating a request needs curl");
    }
    site.works("leaseward token create op --role operator >op.token; leaseward cert ca >ca.pem");
    let repeated = format!(
        r#"curl -sS --cacert ca.pem -H "Authorization: Bearer $(cat op.token)" -H 'Idempotency-Key: k' \
           -H 'Content-Type: application/json' -d '{{"command":["sh","-c","echo y >>runs"]}}' \
           https://{}/v1/servers/web/exec"#,
        site.api("n1")
    );
    assert_eq!(site.works(&repeated), site.works(&repeated));
    site.kill("m2");
    site.start("m2");
    site.until(&format!("{repeated} | grep 'no record'")).await;
    assert_eq!(site.works("cat runs"), "x\ny");
}

#[tokio::test]
async fn kill_skips_the_graceful_stop_and_is_no_failure() {
    let site = site().await;
    let hook = format!("hooks.pre_stop.command = ['/bin/touch', {:?}]", site.path("pre_stop"));
    define(
        &site,
        "trap 'touch term' TERM; touch up; while :; do sleep 0.1; done",
        &format!("stop_grace = '10m'\n{hook}"),
    );
    site.works(APPLY);
    site.until("rm up").await;
    let kill = "leaseward server kill web; leaseward server get web -o json >web.json
                grep '\"phase\": \"stopped\"' web.json; grep -F '\"failures\": []' web.json";
    site.works(kill);
    site.works("test ! -e pre_stop; test ! -e term; leaseward server start web");
    site.until("rm up").await;
    site.fails("leaseward server stop web --timeout 10s", "LW0504");
    site.until("test -e pre_stop; test -e term").await;
    site.works(kill);
    site.works(kill);
    site.fails("leaseward server exec web -- true", "not running");
}

#[tokio::test]
async fn failed_stop_stays_visible_until_a_corrected_spec_frees_the_server() {
    let mut site = site().await;
    site.join("m2", "member").await;
    let spec = |hook| format!("candidates = ['m2']\nhooks.post_stop.command = ['/bin/{hook}']");
    define(&site, "exec sleep 600", &spec("false"));
    site.works(&format!("{APPLY}; leaseward server stop web --no-wait"));
    let is_stuck = "leaseward explain server/web | grep STUCK";
    site.until(is_stuck).await;
    site.works(&format!("leaseward server kill web --no-wait; sleep 1; {is_stuck}"));
    site.kill("m2");
    site.start("m2");
    define(&site, "exec sleep 600", &spec("true"));
    site.works(&format!("{APPLY} --no-wait; leaseward server start web --no-wait"));
    site.until("leaseward server get web -o field=.phase | grep running").await;
}

#[tokio::test]
async fn standby_with_a_faulty_disk_is_reported_and_avoided() {
    let mut site = site().await;
    site.join("m2", "member").await;
    site.until("mv m2/agent/log away").await;
    site.until("(leaseward status || true) | grep 'machine m2 may be unable'").await;
    define(&site, "exec sleep 600", "candidates = ['m2', 'n1']");
    site.works(APPLY);
    site.fails("leaseward server move web --to m2", "inaccessible");
    site.works("mv away m2/agent/log");
    site.until("leaseward server move web --to m2").await;
}

#[tokio::test]
async fn suspend_freezes_until_resume_also_in_maintenance() {
    let site = site().await;
    define(&site, "exec sleep 600", "");
    site.works(APPLY);
    let pid = site.works("leaseward server get web -o field=.pid");
    for mode in ["off", "on -m test 2>&1 | grep quorum"] {
        site.works(&format!("leaseward maintenance {mode}; leaseward server suspend web"));
        site.until(&format!("grep 'State:.T' /proc/{pid}/status")).await;
        site.works("leaseward server resume web; leaseward wait server/web=running");
        site.until(&format!("grep 'State:.S' /proc/{pid}/status")).await;
    }
}

#[tokio::test]
async fn resume_fails_while_init_is_stalled() {
    let site = site().await;
    define(&site, "exec sleep 600", "");
    site.works(APPLY);
    let pid = site.works("leaseward server get web -o field=.pid");
    let init = site.works(&format!("grep PPid /proc/{pid}/status | cut -f2"));
    site.works(&format!("leaseward server suspend web; kill -STOP {init}"));
    site.fails("leaseward server resume web", "leaseward-init");
    site.works("leaseward server ls | grep suspended");
    site.works(&format!("kill -CONT {init}"));
    site.until("leaseward wait server/web=running").await;
    site.works(&format!("grep 'State:.[RS]' /proc/{pid}/status"));
}

#[tokio::test]
async fn config_reaches_nginx_and_its_standby() {
    let mut site = site().await;
    if site.run("command -v nginx; command -v curl").is_err() {
        return left_out!("it needs nginx and curl");
    }
    site.join("m2", "member").await;
    let port = free_port();
    let put = |text: &str| {
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|module| format!("{module}_temp_path tmp;"))
            .concat();
        format!(
            "leaseward config put app nginx.conf --text 'pid nginx.pid; error_log stderr; daemon off; events {{}}
             http {{ {paths} access_log off; server {{ listen 127.0.0.1:{port}; return 200 {text}; }} }}'"
        )
    };
    let serves = |text: &str| format!("test $(curl -sm 5 127.0.0.1:{port}) = {text}");
    let nginx = format!("exec nginx -e stderr -p . -c {}/nginx.conf", set_dir(&site, "$LEASEWARD_MACHINE"));
    let check =
        format!("check = {{ type = 'tcp', address = '127.0.0.1:{port}', interval = '200ms', timeout = '20s' }}");
    define(&site, &nginx, &format!("config = ['app']\ncandidates = ['n1', 'm2']\nreload_signal = 'HUP'\n{check}"));
    // The server waits for the first version, so that version must not wait for the server.
    site.works(&format!("leaseward config policy app reload.server=web; {APPLY} --no-wait; {}", put("first")));
    site.until(&serves("first")).await;
    let command = r#"'reload.command=["nginx","-e","stderr","-p",".","-c","{tree}/nginx.conf","-s","reload"]'"#;
    for (text, reload_setting) in
        [("own", ""), ("signal", "reload.signal=HUP"), ("command", command), ("restart", "reload.restart=true")]
    {
        site.works(&format!("leaseward config policy app reload= reload.server=web {reload_setting}; {}", put(text)));
        site.until(&serves(text)).await;
        if matches!(text, "command" | "restart") {
            site.fails(&put("too many words"), "LW0817");
            site.works(&format!("grep '200 {text}' {}/nginx.conf", set_dir(&site, "n1")));
            site.until(&serves(text)).await;
        }
    }
    site.works("leaseward wait server/web=running; leaseward server suspend web");
    site.fails(&put("last"), "suspended");
    site.works("leaseward server resume web; leaseward wait server/web=running; leaseward config sync app");
    site.until(&serves("last")).await;
    site.works(&format!("leaseward server move web --to m2; {}", serves("last")));
}

#[tokio::test]
async fn starting_server_is_reloaded_once_it_is_ready() {
    let site = site().await;
    let file = format!("{}/a", set_dir(&site, "n1"));
    let script = format!(
        "cat {file} >>loaded; until grep 2 {file}; do sleep 0.1; done; sleep 0.5
         trap 'cat {file} >>loaded' HUP; touch ready; while :; do sleep 0.1; done"
    );
    define(
        &site,
        &script,
        "config = ['app']\n\
         check = { type = 'command', command = ['ls', 'ready'], interval = '200ms', timeout = '20s' }",
    );
    site.works("leaseward config policy app reload.server=web reload.signal=HUP; leaseward config put app a --text 1");
    site.works(&format!("{APPLY} --no-wait"));
    site.until("grep 1 loaded").await;
    let began = tokio::time::Instant::now();
    site.works("leaseward config put app a --text 2; test -e ready");
    site.until("grep 2 loaded").await;
    // The agent restarts a server that is still not ready 5 s after the switch.
    if began.elapsed().as_secs() < 5 {
        assert_eq!(site.works("leaseward server get web -o field=.restarts"), "0");
    }
}

#[tokio::test]
async fn risky_specs_and_policies_are_pointed_out() {
    let site = site().await;
    let policy = "leaseward config policy app";
    for (keys, text) in [
        ("reload.signal=HUP", "need `reload.server`"),
        ("reload.server=web reload.signal=HUP reload.restart=true", "only one of"),
        ("reload.server=web reload.signal=NONE", "not a supported signal"),
        ("reload.server=web reload.user=0", "needs `reload.command`"),
        ("'reload.server=a b'", "LW0101"),
        ("check.server=web", "takes no `server`"),
    ] {
        site.fails(&format!("{policy} {keys}"), text);
    }
    let warns = |line: &str, text: &str| {
        let output = site.works(&format!("{line} 2>&1 || true"));
        assert!(output.contains(text), "{line}: {output}");
    };
    define(&site, "sudo systemctl start web", "");
    warns(&format!("{APPLY} --dry-run"), "uses systemctl");
    warns(&format!("{policy} reload.server=web"), "not defined");
    define(&site, "exec sleep 600", "config = ['app']");
    warns(&format!("leaseward config put app a --text 1; {APPLY}"), "cannot reload server web");
    let daemon = format!(r#"{policy} reload= 'reload.command=["sh","-c","env -i setsid sleep 30 >/dev/null 2>&1 &"]'"#);
    for line in [&daemon, APPLY, "leaseward config put app a --text 2", "leaseward status"] {
        warns(line, "reload.server=web");
    }
    site.until("grep 'hook left processes.*(sleep)' log/n1").await;
}

#[tokio::test]
async fn config_hooks_run_as_their_user() {
    let site = site().await;
    let script = "echo as $USER $HOME $(id -G) $(cat {tree}/a) >/dev/stdout; exit 1";
    site.works(&format!(r#"leaseward config policy app 'check.command=["sh","-c","{script}"]' check.user=absent"#));
    site.fails("leaseward config put app a --text 1", "there is no user `absent`");
    site.works("chmod a+x . n1 n1/agent; leaseward config policy app check.user=daemon");
    if !is_root() {
        left_out!("running a hook as another user needs root");
    }
    let expected = if is_root() { site.works("echo as daemon ~daemon $(id -G daemon) two") } else { "as root".into() };
    site.fails("leaseward config put app a --text two", &expected);
}
