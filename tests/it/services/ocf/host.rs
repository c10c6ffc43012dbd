//! OCF agents that act on the host: those for storage, and those that Leaseward does not know.

use leaseward_tests::site::Site;

use super::{ONE_TRY, apply, apply_until, scripted_agent};

/// Prints the PID and mount namespaces of the process.
const NAMESPACES: &str = "readlink /proc/self/ns/pid /proc/self/ns/mnt";

/// Leaves a daemon that holds the lock `daemon`.
const START: &str = "setsid -f flock daemon sh -c 'echo $$ >pid; touch active; exec sleep 600'
until [ -e active ]; do sleep 0.01; done";

/// Hangs in a process that has left the action's session, and holds the lock `hung`.
const HANG: &str = "setsid -f flock hung sh -c 'touch hangs; exec sleep 600'; sleep 600";

/// Prints the PID of the server's shim or init.
fn pid_of(process: &str) -> String {
    format!(r#"$(sed 's/.*"{process}":{{"pid":\([0-9]*\).*/\1/' n1/agent/run/s.live)"#)
}

/// Installs the scripted agent under another name, and returns its spec.
fn spec_of(site: &Site, agent: &str) -> String {
    site.works(&format!("install -D agent resource.d/{}", agent.replace(':', "/")));
    format!("{ONE_TRY}\nenv.OCF_ROOT = '@/'\nocf = {{ agent = '{agent}', monitor_interval = '100ms' }}")
}

fn set_action(site: &Site, action: &str, script: &str) {
    std::fs::write(site.path(action), script).expect("written");
}

#[tokio::test]
async fn every_action_runs_on_the_host_unless_the_agent_only_runs_a_daemon() {
    let site = scripted_agent().await;
    for action in ["start", "monitor", "reload", "stop"] {
        set_action(&site, action, &format!("{NAMESPACES} >{action}.new; mv {action}.new {action}.seen"));
    }
    let host = site.works(NAMESPACES);
    let has_namespaces = leaseward_machine::fence::namespaces_forbidden().is_none();
    for (agent, is_on_host) in [("heartbeat:ZFS", true), ("acme:pool", true), ("heartbeat:nginx", !has_namespaces)] {
        apply(&site, "s", &spec_of(&site, agent));
        site.works("leaseward server reload s; leaseward server stop s");
        let after_stop = site.works("cat stop.seen; rm stop.seen");
        site.works("leaseward server start s; leaseward server kill s");
        let seen = ["start", "monitor", "reload", "stop"].map(|action| site.works(&format!("cat {action}.seen")));
        assert!(seen.iter().chain([&after_stop]).all(|seen| (*seen == host) == is_on_host), "{agent}: {seen:?}");
        site.works("leaseward server stop s; leaseward server rm s; rm *.seen");
    }
}

#[tokio::test]
async fn daemon_of_a_storage_agent_stays_and_that_of_another_agent_ends() {
    let mut site = scripted_agent().await;
    set_action(&site, "start", START);
    for (agent, stays) in [("heartbeat:iscsi", true), ("acme:daemon", false)] {
        for end in ["stop", "kill", "crash"] {
            apply(&site, "s", &format!("{}\nauto_migrate = false", spec_of(&site, agent)));
            site.works("! flock -n daemon true");
            // A second start would wait for the lock.
            site.works("echo 'exit 1' >start");
            if end == "crash" {
                // Neither the shim nor init is left to give a proof.
                site.kill("n1");
                site.works(&format!(
                    "pids=\"{} {}\"; kill -STOP $pids; kill -KILL $pids",
                    pid_of("init"),
                    pid_of("shim")
                ));
                site.start("n1");
            } else {
                site.works(&format!("leaseward --no-wait server {end} s"));
            }
            site.until("test ! -e active && leaseward server stop s && leaseward server rm s").await;
            assert_eq!(site.run("flock -n daemon true").is_err(), stays, "{agent}, {end}");
            if stays {
                site.works("kill $(cat pid); flock daemon true");
            }
            set_action(&site, "start", START);
        }
    }
}

#[tokio::test]
async fn resource_is_stopped_at_the_deadline_without_an_agent() {
    for agent in ["heartbeat:LVM-activate", "acme:pool"] {
        let mut site = scripted_agent().await;
        apply(&site, "s", &spec_of(&site, agent));
        set_action(&site, "stop", HANG);
        site.kill("n1");
        // The deadline cuts `stop` short, so the next agent repeats it.
        site.until("test -e hangs && flock -n hung true").await;
        site.works("echo 'touch stopped; rm -f active' >stop");
        site.start("n1");
        site.until("test -e stopped").await;
    }
}

#[tokio::test]
async fn hung_start_is_killed_with_its_processes_before_the_stop() {
    let site = scripted_agent().await;
    set_action(&site, "start", HANG);
    set_action(&site, "stop", "flock -n hung true || touch early; touch stopped");
    for agent in ["heartbeat:iscsi", "acme:pool"] {
        let (name, spec) = (agent.replace(':', "-"), format!("start_timeout = '2s'\n{}", spec_of(&site, agent)));
        apply_until(&site, &name, &spec, "waiting for the OCF start action").await;
        site.until(&format!("leaseward wait server/{name}=failed")).await;
        site.works("rm hangs stopped; test ! -e early");
    }
}

#[tokio::test]
async fn record_of_release_0_1_2_is_stopped_in_namespaces_first() {
    if leaseward_machine::fence::namespaces_forbidden().is_some() {
        leaseward_test_support::left_out!("this user gets no namespaces here");
        return;
    }
    let site = scripted_agent().await;
    let host = site.works("readlink /proc/self/ns/pid");
    // Like `nfsserver`, the action fails in a namespace.
    let stop = format!("[ $(readlink /proc/self/ns/pid) = '{host}' ] && echo host >>sites || ! echo fence >>sites");
    for (agent, sites) in [("heartbeat:nfsserver", "fence\nhost"), ("acme:daemon", "fence")] {
        set_action(&site, "stop", "rm -f active");
        apply(&site, "s", &spec_of(&site, agent));
        site.works(r#"sed 's/,"site":.*/}/' n1/agent/run/s.ocf >old; leaseward server stop s; leaseward server rm s"#);
        set_action(&site, "stop", &stop);
        let is_stopped = site.run(": >sites; leaseward shim --ocf-stop old").is_ok();
        assert_eq!((site.works("cat sites").as_str(), is_stopped), (sites, sites.ends_with("host")), "{agent}");
    }
}
