//! OCF resources, with the agents of Debian's `resource-agents` package.

mod host;

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::{free_port, is_root};

use super::{ONE_TRY, apply, apply_until, event, site, site_with, write};

/// Returns a site for an agent that needs root and these programs.
async fn site_for(agent: &str, programs: &[&str]) -> Option<Site> {
    if !is_root() {
        left_out!("heartbeat:{agent} needs root");
        return None;
    }
    site_with(&[&[format!("/usr/lib/ocf/resource.d/heartbeat/{agent}").as_str()], programs].concat()).await
}

fn resource(agent: &str, params: &str) -> String {
    format!(
        "env.HA_RSCTMP = '@/'\n[ocf]\nagent = 'ocf:heartbeat:{agent}'\nmonitor_interval = '300ms'\n[ocf.params]\n{params}"
    )
}

#[tokio::test]
async fn a_daemon_of_anything_is_monitored_and_never_outlives_its_lease() {
    let Some(mut site) = site_for("anything", &[]).await else { return };
    site.join("m2", "member").await;
    // Ignores the stop signal, and holds a lock for as long as it lives.
    write(&site, "daemon", "trap '' TERM; exec 9>lock; flock -n 9 || touch twice; echo >>starts; exec sleep 600");
    let params = "binfile = '/bin/sh'\ncmdline_options = 'daemon'\nworkdir = '@/'\npidfile = '@/pid'";
    apply(&site, "s", &format!("candidates = ['m2', 'n1']\n{}", resource("anything", params)));
    site.until("test -s starts").await;
    site.works("leaseward server exec s -- sh -c 'kill -9 $(cat pid)' || true");
    event(&site, "s", "OCF monitor failed with exit 1").await;
    site.until("test $(wc -l <starts) = 2 && leaseward server ls | grep -w running").await;
    site.kill("m2");
    site.until("flock -n lock true").await;
    // A resource can be more than its daemon, so the failover waits for a proof.
    site.until("leaseward machine confirm-dead m2 --confirm m2").await;
    site.until("test $(wc -l <starts) = 3").await;
    site.works("test ! -e twice");
}

#[tokio::test]
async fn pgsql_starts_postgresql_and_stops_it_cleanly() {
    let Some(site) = site_for("pgsql", &["/usr/lib/postgresql", "/usr/bin/psql"]).await else { return };
    let (bin, port) = (site.works("ls -d /usr/lib/postgresql/*/bin | tail -1"), free_port());
    site.works(&format!("chmod 755 .; install -do postgres db; runuser -u postgres -- {bin}/initdb -NA trust db/data"));
    let params = format!(
        "pgctl = '{bin}/pg_ctl'\npgdata = '@/db/data'\nconfig = '@/db/data/postgresql.conf'\npgport = {port}\n\
         pghost = '127.0.0.1'\nstart_opt = '-p {port} -k @/db'\nsocketdir = '@/db'\nlogfile = '@/db/log'"
    );
    apply(&site, "db", &resource("pgsql", &params));
    assert_eq!(site.works(&format!("psql -h 127.0.0.1 -p {port} -U postgres -Atc 'select 42'")), "42");
    site.works(&format!("leaseward server stop db; {bin}/pg_controldata db/data | grep 'state: *shut down'"));
}

#[tokio::test]
async fn symlink_is_released_even_after_a_kill() {
    let Some(site) = site_with(&["/usr/lib/ocf/resource.d/heartbeat/symlink"]).await else { return };
    apply(&site, "s", &resource("symlink", "link = '@/link'\ntarget = '@/log'"));
    site.works("rm link");
    event(&site, "s", "OCF monitor failed with exit 7 (not running)").await;
    site.until("test -L link").await;
    site.works("leaseward server kill s; test ! -L link");
    // Neither error can be fixed by a restart, and neither leaves the server stuck.
    for (name, agent, cause) in [("a", "symlink", "(not configured)"), ("b", "missing", "cannot run the OCF agent")] {
        apply_until(&site, name, &format!("restart.cluster = 1\n{}", resource(agent, "")), cause).await;
        site.works(&format!("leaseward wait server/{name}=failed"));
        assert!(!site.works(&format!("leaseward events --for server/{name}")).contains("restarted in place"));
    }
}

/// Returns a site with the agent `test:agent`, which records each action and runs the script of that name.
async fn scripted_agent() -> Site {
    with_scripted_agent(site().await)
}

fn with_scripted_agent(site: Site) -> Site {
    let record = "echo $1 $OCF_RESOURCE_INSTANCE $OCF_RESKEY_CRM_meta_timeout $OCF_RESKEY_CRM_meta_interval >>calls";
    write(&site, "agent", &format!("#!/bin/sh\n{record}\n. ./$1"));
    site.works("install -D agent resource.d/test/agent");
    site.works("echo 'touch active' >start; echo 'test -e active || exit 7' >monitor; echo 'rm -f active' >stop");
    site
}

#[tokio::test]
async fn exit_codes_and_timeouts_follow_the_ocf_api() {
    let site = scripted_agent().await;
    site.works("echo 'exit 190' >monitor; echo 'exit 1' >stop");
    let spec = format!("{ONE_TRY}\nenv.OCF_ROOT = '@/'\nocf.agent = 'test:agent'");
    apply(&site, "s", &spec);
    // The lease is held until `stop` succeeds.
    site.works("leaseward --no-wait server stop s; leaseward wait server/s=stuck");
    site.works("echo : >stop; leaseward wait server/s=stopped");
    // After a failed retry, a probe tells whether the resource is still active.
    let calls = "start s 60000 0\nmonitor s 20000 10000\nstop s 30000 0\nmonitor s 30000 0";
    assert_eq!(site.works("uniq calls | head -4"), calls);

    site.works("echo 'sleep 600' >start");
    apply_until(&site, "slow", &format!("start_timeout = '1s'\n{spec}"), "waiting for the OCF start action").await;
    site.until("grep '^stop slow' calls").await;
}

const SCRIPTED: &str = "env.OCF_ROOT = '@/'\nocf = { agent = 'test:agent', monitor_interval = '100ms' }";

#[tokio::test]
async fn start_never_follows_a_reload_or_a_failed_stop() {
    let site = scripted_agent().await;
    apply(&site, "s", &format!("restart.in_place = 1\n{SCRIPTED}"));
    site.works("echo 'rm active; sleep 0.5; touch active' >reload; leaseward server reload s");
    site.works("echo 'exit 1' >stop; rm active; leaseward wait server/s=stuck");
    assert_eq!(site.works("grep -c ^start calls"), "1");
}

#[tokio::test]
async fn an_agent_restart_leaves_a_paused_resource_alone() {
    let mut site = scripted_agent().await;
    apply(&site, "s", SCRIPTED);
    site.works("leaseward server pause s -m repair");
    site.kill("n1");
    site.works("rm active; : >calls");
    site.start("n1");
    site.until("test $(wc -l <calls) -gt 10").await;
    assert_eq!(site.works("cut -d' ' -f1 calls | uniq"), "monitor");
}

#[tokio::test]
async fn a_resource_that_survives_a_reboot_stays_on_record_until_it_is_stopped() {
    let mut site = scripted_agent().await;
    apply(&site, "s", SCRIPTED);
    // The records and the resource, as a crash leaves them.
    site.works("mkdir saved; cp n1/agent/run/s.ocf n1/agent/run/s.around saved; leaseward server stop s");
    site.kill("n1");
    site.works(
        "sed -i s/$(cat /proc/sys/kernel/random/boot_id)/earlier/ saved/*; cp saved/* n1/agent/run; touch active",
    );
    site.works("echo 'exit 1' >monitor; mv stop working-stop; echo 'exit 1' >stop; : >calls");
    site.start("n1");
    site.until("leaseward status | grep 'OCF resource of s may still be active'").await;
    site.works("leaseward server start s --no-wait");
    site.until("leaseward events --for server/s | grep 'may still be active'").await;
    site.works("test -e n1/agent/run/s.ocf && ! grep ^start calls; leaseward server stop s; mv working-stop stop");
    site.until("test ! -e active && leaseward status >status && ! grep OCF status").await;
}

#[tokio::test]
async fn a_record_outlives_a_run_directory_that_a_reboot_empties() {
    let mut site = with_scripted_agent(Site::new());
    let flags = site.flags("n1");
    site.works(&format!("leaseward init {flags}"));
    site.works(r#"printf '[machine]\nrun_dir = "%s/tmpfs"\n' $PWD >>n1.toml"#);
    site.start("n1");
    site.until("leaseward machine get n1").await;
    apply(&site, "s", SCRIPTED);

    // An upgrade moves the record from where an earlier release kept it, and leaves the resource alone.
    site.kill("n1");
    site.works("mv n1/agent/run/s.ocf tmpfs; rm tmpfs/durable");
    site.start("n1");
    site.until("test -e n1/agent/run/s.ocf && test ! -e tmpfs/s.ocf").await;
    site.until("leaseward server exec s -- true").await;
    site.works("! grep ^stop calls && cp n1/agent/run/s.ocf saved && leaseward server stop s");
    site.works("test ! -e n1/agent/run/s.ocf");

    // The record and the resource, as a crash leaves them.
    site.kill("n1");
    site.works(
        "sed s/$(cat /proc/sys/kernel/random/boot_id)/earlier/ saved >n1/agent/run/s.ocf; rm -r tmpfs; touch active",
    );
    site.start("n1");
    site.until("test ! -e active && test ! -e n1/agent/run/s.ocf").await;
}

#[tokio::test]
async fn a_start_that_fails_halfway_is_stopped_whatever_its_exit_code() {
    let site = scripted_agent().await;
    site.works("echo 'touch active; exit 6' >start; mv stop working-stop; echo 'exit 6' >stop");
    apply_until(&site, "s", &format!("{ONE_TRY}\n{SCRIPTED}"), "OCF stop").await;
    site.works(
        "leaseward wait server/s=stuck; leaseward explain server/s | grep 'OCF stop failed'; mv working-stop stop",
    );
    site.until("test ! -e active").await;
}
