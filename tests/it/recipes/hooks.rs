//! Runs the sample hooks and the agent check against HAProxy and an OCF agent.

use std::time::Duration;

use leaseward::agent::readiness::Readiness;

use super::Machines;

/// Returns a hook's exit code.
pub(super) fn hook(site: &Machines, variables: &str, line: &str) -> String {
    site.works(&format!("set +e; {variables} timeout 30 /etc/leaseward/hooks/{line} >>log/hooks 2>&1; echo $?"))
}

async fn start_haproxy(site: &Machines, proxies: &str) {
    let global = "global\nmaxconn 50\nstats socket /run/admin level admin\nstats socket /run/user level user";
    site.write("haproxy.cfg", &format!("{global}\n{proxies}"));
    site.works("haproxy -db -f haproxy.cfg >log/haproxy 2>&1 &");
    site.until(&stat("BACKEND")).await;
}

fn stat(pattern: &str) -> String {
    format!("echo show stat | socat - /run/admin | grep '{pattern}'")
}

#[tokio::test]
async fn haproxy_drain_waits_for_sessions_and_reports_refusals() {
    let Some(site) = Machines::client(&["haproxy", "socat"]) else { return };
    let _backend = site.network.within("client", || std::net::TcpListener::bind("127.0.0.1:81")).expect("bound");
    start_haproxy(&site, "listen pay\nbind 127.0.0.1:80\nserver a 127.0.0.1:81").await;
    let _session = site.network.within("client", || std::net::TcpStream::connect("127.0.0.1:80")).expect("open");
    site.until(&stat("^pay,a,0,0,1,")).await;
    site.works("(/etc/leaseward/hooks/haproxy-drain /run/admin pay/a pre_stop; touch drained) >log/drain 2>&1 &");
    site.until(&stat("^pay,a,.*DRAIN")).await;
    for refused in ["/run/user pay/a", "/run/admin pay/typo", "/run/missing pay/a"] {
        for step in ["pre_stop", "post_start"] {
            assert_eq!(hook(&site, "", &format!("haproxy-drain {refused} {step}")), "1");
        }
    }
    site.works("test ! -e drained; echo shutdown sessions server pay/a | socat - /run/admin");
    site.until("test -e drained").await;
    assert_eq!(hook(&site, "", "haproxy-drain /run/admin pay/a post_start"), "0");
    site.works(&stat("^pay,a,.*no check"));
}

#[tokio::test]
async fn agent_check_ends_its_own_drain_but_not_an_operators() {
    let Some(site) = Machines::client(&["haproxy", "socat"]) else { return };
    let socket = site.network.within("client", || std::net::TcpListener::bind("127.0.0.1:7430")).expect("bound");
    socket.set_nonblocking(true).expect("set");
    let server = "127.0.0.1:81 agent-check agent-port 7430 agent-inter 100ms";
    let weighted = format!("{server} agent-send \"weight\\n\"");
    let servers = format!("server a {server}\nserver b {server}\nserver c {weighted}\nserver d {weighted}");
    start_haproxy(&site, &format!("listen pay\nbind 127.0.0.1:80\ntimeout connect 5s\ntimeout check 5s\n{servers}"))
        .await;
    site.write("introduced", "");
    // Runs a new agent for 24 s of its clock, and checks each server's administrative state and weight.
    let run_agent = async |expected: &str| {
        let listener = tokio::net::TcpListener::from_std(socket.try_clone().expect("cloned")).expect("registered");
        let agent = tokio::spawn(Readiness::new(Vec::new(), true, site.dir.path()).serve(listener));
        for _ in 0..3 {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(8)).await;
            tokio::time::resume();
            site.works("rm -f probed; (sleep 0.2; socat -u TCP:127.0.0.1:7430 - >probed) >/dev/null 2>&1 &");
            site.until("test -s probed").await;
        }
        let states = "echo show servers state | socat - /run/admin | grep pay | cut -d' ' -f7,8 | paste -sd,";
        site.until(&format!("{states} >states; cat states; grep -x '{expected}' states")).await;
        agent.abort();
    };
    site.works("touch drained; echo set server pay/d state maint | socat - /run/admin");
    run_agent("8 1,8 1,0 0,1 0").await;
    site.works("rm drained");
    run_agent("0 1,0 1,0 1,1 1").await;
    site.works("echo 'set server pay/a state maint; set server pay/b state drain' | socat - /run/admin");
    run_agent("1 1,8 1,0 1,1 1").await;
    site.works("touch drained");
    run_agent(".*,0 0,1 0").await;
    site.works("rm drained");
    run_agent("0 1,0 1,0 1,1 1").await;
}

#[test]
fn ocf_hook_manages_a_passive_resource() {
    let Some(site) = Machines::client(&["/usr/lib/ocf/resource.d/heartbeat/symlink"]) else { return };
    let run =
        |step| hook(&site, "LEASEWARD_SERVER=pay", &format!("ocf heartbeat:symlink link=/srv/a target=/run {step}"));
    assert_eq!(["prepare", "post_start", "pre_start", "pre_start", "post_start"].map(run), ["0", "1", "0", "0", "0"]);
    assert_eq!(site.works("readlink /srv/a"), "/run");
    assert_eq!(["post_stop", "post_stop", "post_start"].map(run), ["0", "0", "1"]);
}
