//! Config sets and the real programs that read them: a load balancer and its backends, and nginx.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_tests::{Lab, WAIT_MAX, eventually, free_port, is_root};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::config::{all_at, lab, members, published};

/// A web server that responds with the version of its config, and reloads it on request. All of its state is one config
/// set's directory.
struct Backend {
    stop: tokio::task::JoinHandle<()>,
}

impl Backend {
    async fn start(port: u16, target: PathBuf) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a port of its own");
        let stop = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let target = target.clone();
                tokio::spawn(async move {
                    let mut request = [0; 2048];
                    // Every request gets the same response, after a delay.
                    let Ok(1..) = stream.read(&mut request).await else { return };
                    sleep(Duration::from_millis(5)).await;
                    let body = fs::read_to_string(target.join("page")).unwrap_or_else(|_| "no config".into());
                    let status = if body == "no config" { "500 Internal Server Error" } else { "200 OK" };
                    let response = format!(
                        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                        body.len()
                    );
                    stream.write_all(response.as_bytes()).await.ok();
                    stream.shutdown().await.ok();
                });
            }
        });
        Self { stop }
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stop.abort();
    }
}

/// A program that is killed on drop, with its children: the workers of a dead nginx would keep running.
pub(crate) struct Program(Child);

impl Program {
    pub(crate) fn start(command: &mut Command) -> Self {
        use std::os::unix::process::CommandExt as _;
        Self(command.process_group(0).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let group = i32::try_from(self.0.id()).ok().and_then(rustix::process::Pid::from_raw);
        if let Some(group) = group {
            rustix::process::kill_process_group(group, rustix::process::Signal::KILL).ok();
        }
        self.0.wait().ok();
    }
}

fn haproxy() -> Option<PathBuf> {
    let standard_paths = ["/usr/sbin/haproxy", "/usr/local/sbin/haproxy"].map(PathBuf::from);
    standard_paths.into_iter().find(|path| path.is_file())
}

pub(crate) async fn page(port: u16) -> Option<String> {
    get_body(port).await.ok()
}

/// Returns the response's body, or the reason for a failure.
async fn get_body(port: u16) -> Result<String, String> {
    get_with_headers(port).await.map(|(_, body)| body)
}

/// As [`get_body`], with the headers.
async fn get_with_headers(port: u16) -> Result<(String, String), String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.map_err(failed)?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.map_err(failed)?;
    let mut response = String::new();
    let read = timeout(WAIT_MAX, stream.read_to_string(&mut response)).await;
    read.map_err(|_| "no answer".to_owned())?.map_err(failed)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok((head.to_owned(), body.to_owned())),
        _ => Err(format!("{response:?}")),
    }
}

/// Returns a machine's response to HAProxy's agent check. The later `up` is returned as `ready up`.
pub(crate) async fn checked(port: u16) -> String {
    let mut response = String::new();
    if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await {
        timeout(WAIT_MAX, stream.read_to_string(&mut response)).await.ok();
    }
    if response == "up\n" { "ready up\n".to_owned() } else { response }
}

fn nginx() -> Option<PathBuf> {
    Some(PathBuf::from("/usr/sbin/nginx")).filter(|path| path.is_file())
}

#[tokio::test]
async fn a_config_that_nginx_refuses_never_reaches_it_and_a_good_one_is_reloaded() {
    let Some(nginx) = nginx().filter(|_| is_root()) else {
        left_out!("nginx is not installed, or this is not root");
        return;
    };
    let lab = lab(&[String::new()]).await;
    let (port, run_dir) = (free_port(), lab.dir().join("nginx"));
    fs::create_dir(&run_dir).expect("a directory");
    let conf = |body: &str| {
        format!(
            "daemon off;\nerror_log stderr;\npid {run}/pid;\nevents {{}}\nhttp {{ access_log off; client_body_temp_path {run}/b; \
             proxy_temp_path {run}/p; fastcgi_temp_path {run}/f; uwsgi_temp_path {run}/u; scgi_temp_path {run}/s; \
             server {{ listen 127.0.0.1:{port}; location / {{ {body} }} }} }}\n",
            run = run_dir.display()
        )
    };
    let live = lab.set_dir(0, "nginx").join("nginx.conf");
    // At its own place: what is checked is not live yet.
    let check = format!("check.command=[\"{}\", \"-t\", \"-c\", \"{}\"]", nginx.display(), live.display());
    published(&lab, "nginx", &[("nginx.conf", &conf("return 200 one;"))]);
    lab.until("it is there", async |lab| members(lab, "nginx").await, all_at("applied", 1, 1)).await;
    let nginx_runs = Program::start(Command::new(&nginx).arg("-c").arg(&live));
    eventually("it serves the first", async || page(port).await.as_deref() == Some("one")).await;
    let reload =
        format!("reload.command=[\"{}\", \"-c\", \"{}\", \"-s\", \"reload\"]", nginx.display(), live.display());
    lab.works(&["config", "policy", "nginx", &check, &reload]);
    published(&lab, "nginx", &[("nginx.conf", &conf("return 200 two;"))]);
    // An old worker responds until it has exited.
    let master = nginx_runs.0.id();
    let workers = format!("/proc/{master}/task/{master}/children");
    let settled = async || {
        let alone = fs::read_to_string(&workers).is_ok_and(|pids| pids.split_whitespace().count() == 1);
        alone && page(port).await.as_deref() == Some("two")
    };
    eventually("it serves the second", settled).await;
    published(&lab, "nginx", &[("nginx.conf", &conf("retrun 200 three;"))]);
    let refused = async |lab: &Lab| Some(members(lab, "nginx").await?["m1"].clone());
    lab.until("it is refused", refused, ("rejected".into(), 2)).await;
    let (_, monitor, _) = lab.run(&["config", "monitor", "nginx"]);
    assert!(monitor.contains("unknown directive \"retrun\""), "{monitor}");
    assert_eq!(page(port).await.as_deref(), Some("two"));
    published(&lab, "nginx", &[("nginx.conf", &conf("return 200 four;"))]);
    eventually("the next good one is served", async || page(port).await.as_deref() == Some("four")).await;
}

/// The number of versions that both programs load under constant traffic.
const VERSIONS_UNDER_LOAD: u64 = 12;

/// Both programs' configs, and the pages, are one set: HAProxy in front of nginx, on one machine.
struct Web {
    nginx: PathBuf,
    haproxy: PathBuf,
    /// Of the set.
    live: PathBuf,
    run_dir: PathBuf,
    front: u16,
    back: u16,
}

impl Web {
    /// Returns the files of a version.
    fn files(&self, version: u64) -> [(&'static str, String); 4] {
        let Self { live, run_dir, front, back, .. } = self;
        let (live, run) = (live.display(), run_dir.display());
        let nginx = format!(
            "daemon off;\nerror_log stderr;\npid {run}/nginx.pid;\nuser root;\nevents {{}}\nhttp {{ access_log off; \
             client_body_temp_path {run}/b; proxy_temp_path {run}/p; fastcgi_temp_path {run}/f; uwsgi_temp_path {run}/u; \
             scgi_temp_path {run}/s; server {{ listen 127.0.0.1:{back}; root {live}/pages; index page; \
             add_header X-Nginx v{version}; }} }}\n"
        );
        let haproxy = format!(
            "global\n  log stderr local0 err\ndefaults\n  mode http\n  option http-server-close\n  http-reuse never\n  timeout connect 20s\n  \
             timeout client 20s\n  timeout server 20s\nlisten web\n  bind 127.0.0.1:{front}\n  \
             http-response set-header X-Haproxy %[str(front),map({live}/versions.map,none)]\n  server back 127.0.0.1:{back}\n"
        );
        let page = format!("v{version}\n").repeat(20_000);
        [
            ("nginx.conf", nginx),
            ("haproxy.cfg", haproxy),
            ("versions.map", format!("front v{version}\n")),
            ("pages/page", page),
        ]
    }

    /// Returns a set's policy settings for both programs.
    fn policy(&self) -> [String; 2] {
        let Self { nginx, haproxy, live, run_dir, front, .. } = self;
        let (nginx, haproxy, live, run) = (nginx.display(), haproxy.display(), live.display(), run_dir.display());
        // A signal has no response, and HAProxy may still be busy with the previous one. So repeat it until HAProxy
        // serves the version.
        let reload_script = format!(
            r#"serves() (exec 3<>/dev/tcp/127.0.0.1/{front}; printf 'HEAD / HTTP/1.0\r\n\r\n' >&3; grep -qiw "x-haproxy: v$LEASEWARD_VERSION" <&3)
            while kill -USR2 "$(cat {run}/haproxy.pid)"; do
                for _ in $(seq 40); do serves && exit 0; sleep 0.05; done
            done
            exit 1"#
        );
        fs::write(run_dir.join("tell"), reload_script).expect("written");
        let check = format!("{nginx} -t -c {live}/nginx.conf && {haproxy} -c -f {live}/haproxy.cfg");
        let reload = format!("{nginx} -c {live}/nginx.conf -s reload && bash {run}/tell");
        [("check", check), ("reload", reload)]
            .map(|(hook, script)| format!("{hook}.command=[\"sh\", \"-c\", \"{script}\"]"))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_and_haproxy_reload_under_load_without_failed_requests() {
    let (Some(nginx), Some(haproxy)) = (nginx().filter(|_| is_root()), haproxy()) else {
        left_out!("nginx or haproxy is not installed, or this is not root");
        return;
    };
    let lab = lab(&[String::new()]).await;
    let (live, run_dir) = (lab.set_dir(0, "web"), lab.dir().join("programs"));
    fs::create_dir(&run_dir).expect("a directory");
    let web = Web { nginx, haproxy, live, run_dir, front: free_port(), back: free_port() };
    let publish = |version: u64| {
        let files = web.files(version);
        let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (*path, text.as_str())).collect();
        assert_eq!(published(&lab, "web", &files), version);
    };
    publish(1);
    lab.until("it is there", async |lab| members(lab, "web").await, all_at("applied", 1, 1)).await;
    let _nginx = Program::start(Command::new(&web.nginx).arg("-c").arg(web.live.join("nginx.conf")));
    let mut balancer = Command::new(&web.haproxy);
    balancer.args(["-W", "-db", "-f"]).arg(web.live.join("haproxy.cfg"));
    let balancer = Program::start(&mut balancer);
    fs::write(web.run_dir.join("haproxy.pid"), balancer.0.id().to_string()).expect("written");
    eventually("they serve the first", async || get_with_headers(web.front).await.is_ok()).await;
    let policy = web.policy();
    lab.works(&["config", "policy", "web", &policy[0], &policy[1]]);

    let (stop, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut clients = Vec::new();
    for _ in 0..4 {
        let (stop, served, front) = (Arc::clone(&stop), Arc::clone(&served), web.front);
        clients.push(tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let body = get_body(front).await?;
                let first = body.lines().next().unwrap_or_default();
                if body.lines().count() != 20_000 || body.lines().any(|line| line != first) {
                    return Err(format!(
                        "a page of several versions: {} lines, the first {first}",
                        body.lines().count()
                    ));
                }
                served.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        }));
    }
    for version in 2..=VERSIONS_UNDER_LOAD {
        publish(version);
        lab.until("it is live", async |lab| members(lab, "web").await, all_at("applied", version, 1)).await;
    }
    let newest = format!("v{VERSIONS_UNDER_LOAD}");
    let has_newest = async || {
        let Ok((head, body)) = get_with_headers(web.front).await else { return false };
        let head = head.to_lowercase();
        [format!("x-nginx: {newest}"), format!("x-haproxy: {newest}")].iter().all(|line| head.contains(line))
            && body.starts_with(&newest)
    };
    eventually("both have read the newest", has_newest).await;
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        assert_eq!(client.await.expect("it ends"), Ok(()), "after {} requests", served.load(Ordering::Relaxed));
    }
    let served = served.load(Ordering::Relaxed);
    println!("{served} requests served while {VERSIONS_UNDER_LOAD} versions were read, none failed");
    assert!(served > 100, "there was no load: {served}");
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_request_fails_during_a_rollout_behind_haproxy() {
        let Some(haproxy) = haproxy() else {
            left_out!("haproxy is not installed");
            return;
        };
        let ports: Vec<(u16, u16)> = (0..3).map(|_| (free_port(), free_port())).collect();
        let settings: Vec<String> = ports
            .iter()
            .map(|(service, checks)| format!("readiness = \"127.0.0.1:{checks}\"\nsession_ports = [{service}]"))
            .collect();
        let lab = lab(&settings).await;
        // The reload briefly breaks the service, so a member that is not drained causes errors.
        let reload = "mv $LEASEWARD_TARGET/page $LEASEWARD_TARGET/gone; sleep 0.1; \
                      mv $LEASEWARD_TARGET/gone $LEASEWARD_TARGET/page";
        lab.works(&[
            "config",
            "policy",
            "web",
            "drain=always",
            "drain_wait=20s",
            // Draining members update one at a time by default, so they are never all out at once.
            &format!("reload.command=[\"sh\", \"-c\", \"{reload}\"]"),
        ]);
        published(&lab, "web", &[("page", "v1")]);
        lab.until(
            "every member serves the first version",
            async |lab| members(lab, "web").await,
            all_at("applied", 1, 3),
        )
        .await;
        let mut backends = Vec::new();
        for (machine, (service, _)) in ports.iter().enumerate() {
            backends.push(Backend::start(*service, lab.set_dir(machine, "web")).await);
        }
        // They are new, and were in no load balancer so far.
        for (_, checks) in &ports {
            eventually("it may get requests", async || checked(*checks).await == "ready up\n").await;
        }
        let front = free_port();
        let servers: String = ports
            .iter()
            .enumerate()
            .map(|(i, (service, checks))| {
                format!("  server m{} 127.0.0.1:{service} check agent-check agent-port {checks} agent-inter 200ms inter 500ms\n", i + 1)
            })
            .collect();
        let text = format!(
            "global\n  log stderr local0 err\ndefaults\n  mode http\n  timeout connect 2s\n  timeout client 10s\n  timeout server 10s\n\
             listen web\n  bind 127.0.0.1:{front}\n  balance roundrobin\n  retries 0\n{servers}"
        );
        let file = lab.dir().join("haproxy.cfg");
        fs::write(&file, text).expect("written");
        let _haproxy = Program::start(Command::new(haproxy).args(["-db", "-f"]).arg(&file));
        eventually("the load balancer serves", async || page(front).await.as_deref() == Some("v1")).await;

        let (stop, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let failed = Arc::new(Mutex::new(Vec::new()));
        let began = Instant::now();
        let mut clients = Vec::new();
        for _ in 0..4 {
            let (stop, failed, served) = (Arc::clone(&stop), Arc::clone(&failed), Arc::clone(&served));
            clients.push(tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    match get_body(front).await {
                        Ok(_) => drop(served.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failed.lock().expect("no panic").push((began.elapsed(), error)),
                    }
                    // Each connection occupies a port for a minute. Without a pause, slow rollouts would use them up.
                    sleep(Duration::from_millis(10)).await;
                }
            }));
        }
        for version in 2..=3 {
            assert_eq!(published(&lab, "web", &[("page", &format!("v{version}"))]), version);
            lab.until("it went round", async |lab| members(lab, "web").await, all_at("applied", version, 3)).await;
        }
        // A pin of all members, and its removal, take effect without a rollout.
        for (args, version) in [(&["pin", "web", "--version", "2", "-m", "back"][..], 2), (&["unpin", "web"], 3)] {
            lab.works(&[&["config"], args].concat());
            lab.until(
                "the members drained one at a time",
                async |lab| members(lab, "web").await,
                all_at("applied", version, 3),
            )
            .await;
        }
        // Machines that serve are given other sets, whose first versions break the service, too.
        for (set, drain) in [("more", "drain=always"), ("once", "drain=first")] {
            let breaks = format!("cd $LEASEWARD_TARGET/../web; {}", reload.replace("$LEASEWARD_TARGET/", ""));
            let breaks = format!("reload.command=[\"sh\", \"-c\", \"{breaks}\"]");
            lab.works(&["config", "policy", set, drain, "drain_wait=20s", &breaks]);
            published(&lab, set, &[("file", "v1")]);
            lab.until("the first went round", async |lab| members(lab, set).await, all_at("applied", 1, 3)).await;
        }
        // Every member gets the version during its bake time, and it is then rolled back.
        lab.works(&["config", "policy", "web", "rollout.canaries=3", "rollout.bake=1h"]);
        assert_eq!(published(&lab, "web", &[("page", "v4")]), 4);
        lab.until("it went round", async |lab| members(lab, "web").await, all_at("applied", 4, 3)).await;
        lab.works(&["config", "rollout", "web", "abort"]);
        lab.until("it is taken back", async |lab| members(lab, "web").await, all_at("applied", 5, 3)).await;
        eventually("every member serves the previous version", async || page(front).await.as_deref() == Some("v3"))
            .await;
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.await.expect("it ends");
        }
        let (served, failed) = (served.load(Ordering::Relaxed), std::mem::take(&mut *failed.lock().expect("no panic")));
        println!(
            "{served} requests served, {} failed, during five rollouts of three members, a pin and the way back",
            failed.len()
        );
        let (count, first) = (failed.len(), failed.iter().take(3).collect::<Vec<_>>());
        assert_eq!(count, 0, "requests failed within {:?}, {served} were served: {first:?}", began.elapsed());
        assert!(served > 200, "there was no load: {served}");

        // Draining a machine also takes it out of the load balancer.
        let checks = ports[0].1;
        assert_eq!(checked(checks).await, "ready up\n");
        lab.works(&["machine", "drain", "m1", "-m", "firmware"]);
        eventually("a drained machine leaves it", async || checked(checks).await == "drain\n").await;
        lab.works(&["machine", "resume", "m1"]);
        eventually("and comes back", async || checked(checks).await == "ready up\n").await;
        let events = lab.list_at(0, "/v1/events?kinds=config&prefix=web").await.unwrap_or_default();
        let drained = events.iter().filter(|event| event["data"]["phase"] == "draining").count();
        assert!(drained >= 12, "each member left its load balancer for each version: {drained}");
    }
}
