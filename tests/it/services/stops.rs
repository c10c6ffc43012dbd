//! A server is stopped gracefully when there is time, and the events say why.

use leaseward_tests::site::Site;

use super::{apply, apply_until, event, site, site_with, write};

const TRAPS: &str = r#"command = ['sh', '-c', 'trap "echo term >>steps; exit" TERM; touch up; sleep 600 & wait']
hooks.pre_stop.command = ['/bin/sh', '-c', 'echo $0 >>steps']"#;

#[tokio::test]
async fn a_check_added_by_apply_counts_at_once_and_its_failure_stops_gracefully() {
    let site = site().await;
    let spec = format!("start_timeout = '1h'\n{TRAPS}");
    apply(&site, "s", &spec);
    site.until("test -e up").await;
    let spec = format!("{spec}\ncheck = {{ type = 'command', command = ['false'], interval = '50ms' }}");
    apply_until(&site, "s", &spec, "restarted in place: 3 consecutive health checks failed").await;
    assert_eq!(site.works("cat steps"), "pre_stop\nterm");
}

#[tokio::test]
async fn a_server_without_an_agent_gets_the_stop_signal_before_its_deadline() {
    let mut site = site().await;
    apply(&site, "s", TRAPS);
    site.until("test -e up").await;
    site.kill("n1");
    site.until("grep -x term steps").await;
}

#[tokio::test]
async fn a_hook_that_asks_for_a_retry_adds_no_failure() {
    let site = site().await;
    let third_try = "['/bin/sh', '-c', 'echo >>$0; test $(($(wc -l <$0) % 3)) = 0 || exit 75']";
    let failures = || {
        let server: serde_json::Value = serde_json::from_str(&site.works("leaseward server get s -o json")).unwrap();
        server["failures"].as_array().unwrap().len()
    };

    apply(&site, "s", &format!("{TRAPS}\nhooks.post_start.command = {third_try}"));
    assert_eq!((site.works("wc -l <post_start"), failures()), ("3".into(), 0));

    // The crash counts, but not the two retries of `post_start` that follow it.
    site.works("kill -9 $(leaseward server get s -o field=.pid)");
    site.until("test $(wc -l <post_start) = 6 && leaseward server get s -o field=.phase | grep -x running").await;
    assert_eq!(failures(), 1);
}

#[tokio::test]
async fn a_failed_post_start_is_named() {
    let site = site().await;
    let hook = "hooks.post_start.command = ['/bin/sh', '-c', 'until [ -e up ]; do sleep 0.1; done; echo why; exit 1']";
    apply_until(&site, "s", &format!("{TRAPS}\n{hook}"), "restarted in place: post_start: /bin/sh: exit 1").await;
    site.works("grep -x term steps; leaseward explain server/s | grep 'post_start.*output: why'");
}

/// A program that needs a moment after its signal, behind a script that does not forward it.
fn write_wrapped_program(site: &Site, signal: &str) {
    write(site, "program", &format!("trap 'sleep 0.2; echo {signal} >>steps; exit' {signal}; : >up; sleep 600 & wait"));
    write(site, "wrapper", "echo $$ >pid; sh program; echo next >>steps");
}

#[tokio::test]
async fn program_behind_a_wrapper_gets_the_stop_signal_or_sigterm_after_a_crash() {
    let site = site().await;
    write_wrapped_program(&site, "USR1");
    apply(&site, "s", "command = ['sh', 'wrapper']\nstop_signal = 'USR1'\nstop_grace = '1h'");
    site.until("test -e up").await;
    assert_eq!(site.works("leaseward server stop s >&2; cat steps; rm up steps"), "USR1");

    write_wrapped_program(&site, "TERM");
    site.works("leaseward server start s");
    site.until("test -e up").await;
    site.works("kill -9 $(leaseward server get s -o field=.pid)");
    event(&site, "s", "restarted in place: signal 9").await;
    assert_eq!(site.works("cat steps"), "TERM");
    site.works("leaseward server logs s | grep 'the main process exited, so 2 background processes'");

    apply(&site, "stubborn", "command = ['sh', '-c', 'trap \"\" TERM; : >deaf; sleep 600']\nstop_grace = '100ms'");
    site.until("test -e deaf").await;
    site.works("leaseward server stop stubborn; leaseward server logs stubborn | grep -F '100ms (stop_grace) is over'");
}

#[tokio::test]
async fn nginx_behind_a_wrapper_stops_its_own_workers() {
    let Some(site) = site_with(&["/usr/sbin/nginx"]).await else { return };
    write(&site, "conf", "daemon off; pid @/pid; error_log @/errors notice; worker_processes 2; events {}");
    let command = "command = ['sh', '-c', 'trap : QUIT; /usr/sbin/nginx -e stderr -c @/conf; true']";
    apply(&site, "s", &format!("{command}\nstop_signal = 'QUIT'\nstop_grace = '1h'"));
    site.until("test $(grep -c 'start worker process [0-9]' errors) = 2").await;
    let log = site.works("leaseward server stop s >&2; cat errors");
    let counts =
        ["(SIGQUIT) received", "gracefully shutting down", "exited with code 0"].map(|text| log.matches(text).count());
    assert_eq!(counts, [1, 2, 2], "{log}");
}
