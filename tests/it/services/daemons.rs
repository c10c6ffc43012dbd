//! Servers that fork into the background, and checks that read PID files.

use leaseward_tests::free_port;

use super::{ONE_TRY, apply, apply_until, event, site, site_with, write};

#[tokio::test]
async fn haproxy_is_followed_through_a_reload_that_replaces_its_process() {
    let Some(site) = site_with(&["/usr/sbin/haproxy", "/usr/bin/curl"]).await else { return };
    let port = free_port();
    let configure = |body| {
        let reply = format!("http-request return status 200 content-type text/plain string {body}");
        write(&site, "cfg", &format!("global\n maxconn 9\nfrontend f\n mode http\n bind 127.0.0.1:{port}\n {reply}\n"));
    };
    configure("one");
    let spec = "type = 'forking'\npid_file = '@/pid'\ncommand = ['haproxy', '-D', '-f', 'cfg', '-p', 'pid']\n\
                reload = ['sh', '-c', 'haproxy -D -f cfg -p pid -sf $MAINPID']";
    apply(&site, "lb", spec);
    for body in ["two", "three"] {
        configure(body);
        let old = site.works("cat pid; leaseward server reload lb >&2");
        site.until(&format!("leaseward server exec lb -- test ! -e /proc/{old}")).await;
        assert_eq!(site.works(&format!("curl -s 127.0.0.1:{port}")), body);
    }
    assert!(!site.works("leaseward events --for server/lb").contains("restarted"));
    site.works("leaseward server exec lb -- sh -c 'kill -9 $MAINPID' || true");
    event(&site, "lb", "restarted in place: signal 9").await;
}

#[tokio::test]
async fn a_daemon_gets_its_stop_signal_with_or_without_a_pid_file() {
    let site = site().await;
    write(&site, "daemon", "trap 'touch $1.stopped; exit' USR1; sleep 0.2; echo $$ >$1.pid; sleep 600 & wait");
    // Stale, and the ID of the namespace's init.
    write(&site, "a.pid", "1\n");
    for (name, key) in [("a", "pid_file = '@/a.pid'"), ("b", "")] {
        let command = format!("command = ['setsid', '-f', 'sh', 'daemon', '{name}']");
        apply(&site, name, &format!("type = 'forking'\nstop_signal = 'usr1'\nstop_grace = '10s'\n{command}\n{key}"));
        site.until(&format!("test -s {name}.pid")).await;
        site.works(&format!("leaseward server stop {name}; test -e {name}.stopped"));
    }
}

#[tokio::test]
async fn a_failed_daemon_start_names_its_cause() {
    let site = site().await;
    let slow = "type = 'forking'\nstart_timeout = '1s'";
    for (name, keys, script, cause) in [
        ("a", "", "setsid sleep 600 &", "set `type = \"forking\"`"),
        ("b", "type = 'forking'", "echo no licence; exit 3", "failed with exit 3"),
        ("c", "type = 'forking'", "true", "left no daemon running"),
        ("d", slow, "exec sleep 600", "waiting for the command to exit"),
        ("e", "type = 'forking'\nstart_timeout = '10s'\npid_file = '/no/pid'", "sleep 600 &", "for /no/pid to name"),
    ] {
        apply_until(&site, name, &format!("{ONE_TRY}\n{keys}\ncommand = ['sh', '-c', '{script}']"), cause).await;
    }
    site.works("leaseward explain server/b | grep 'exit 3; output: no licence'");
}

#[tokio::test]
async fn a_check_sees_the_servers_processes_unless_it_needs_the_hosts() {
    let site = site().await;
    let (inside, host) = ("grep -qx sleep /proc/$(cat $LEASEWARD_SERVER.pid)/comm", "! grep -q leaseward /proc/1/comm");
    let spec = |script: &str, context: &str| {
        let command = "command = ['sh', '-c', 'echo $$ >$LEASEWARD_SERVER.pid; exec sleep 600']";
        format!("{ONE_TRY}\n{command}\ncheck = {{ type = 'command', command = ['sh', '-c', '{script}']{context} }}")
    };
    apply(&site, "a", &spec(inside, ""));
    apply(&site, "b", &spec(host, ""));
    apply(&site, "c", &spec(host, ", context = 'host'"));
    for (name, spec) in [("d", spec(inside, ", context = 'host'")), ("e", spec(host, ", context = 'server'"))] {
        apply_until(&site, name, &format!("start_timeout = '1s'\n{spec}"), "to become ready").await;
    }
}

#[tokio::test]
async fn adopting_a_daemon_does_not_restart_its_dependents() {
    let mut site = site().await;
    apply(&site, "db", "type = 'forking'\ncommand = ['setsid', '-f', 'sleep', '600']");
    apply(&site, "app", "after = ['db']\ncommand = ['sh', '-c', 'echo >>starts; exec sleep 600']");
    site.kill("n1");
    site.start("n1");
    site.until("test $(grep 'server is running' log/n1 | grep -cw db) = 2").await;
    site.works("leaseward wait server/app=running");
    assert_eq!(site.works("wc -l <starts"), "1");
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn a_daemon_may_exit_before_its_successor_has_detached() {
        let site = site().await;
        write(&site, "daemon", "trap 'exit 0' TERM; echo $$ >pid; read _ <>fifo");
        site.works("mkfifo fifo");
        let spec = "type = 'forking'\npid_file = '@/pid'\ncommand = ['setsid', '-f', 'sh', 'daemon']\n\
                    reload = ['sh', '-c', 'kill $MAINPID; sleep 0.1; setsid -f sh daemon']";
        apply(&site, "a", spec);
        let old = site.works("cat pid; leaseward server reload a >&2");
        site.until(&format!("leaseward server exec a -- sh -c 'test $MAINPID -ne {old}'")).await;
        assert!(!site.works("leaseward events --for server/a").contains("restarted"));
    }
}
