//! What other local users, and web pages, may request of a cluster without tokens.

use leaseward_test_support::left_out;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use leaseward::Cluster;
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest};
use leaseward_state::server::ServerSpec;
use leaseward_state::{Command, MachineName, ServerName, SessionId};
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually, owns_machine};
use reqwest::{Method, RequestBuilder};
use serde_json::json;

/// Runs `work` on a thread whose sockets belong to an unprivileged user.
pub(crate) fn as_other_user(work: impl AsyncFnOnce() + Send) {
    if !owns_machine() {
        return left_out!("acting as another user needs root");
    }
    std::thread::scope(|scope| {
        scope.spawn(|| {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).expect("root may");
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work());
        });
    });
}

fn request(lab: &Lab, method: Method, path: &str) -> RequestBuilder {
    reqwest::Client::builder()
        .no_proxy()
        .build()
        .expect("a client")
        .request(method, format!("http://{}{path}", lab.api(0)))
}

async fn status(request: RequestBuilder) -> u16 {
    request.send().await.expect("a response").status().as_u16()
}

fn define_server() -> Command {
    Command::PutServer {
        server: ServerName::new("x").expect("a name"),
        spec: Box::new(ServerSpec::new(["/bin/true"])),
        if_version: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_user_may_only_read_and_hold_leases() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    assert_eq!(lab.status().await.expect("a status")["warnings"], json!([]));
    let agent: u64 = lab.works(&["machine", "get", "m1", "-o", "field=.session"]).trim().parse().expect("a session");
    as_other_user(async || {
        let spec = json!({ "command": ["/bin/true"] });
        let transaction = json!({ "operations": [{ "do": "put_server", "server": "x", "spec": spec }] });
        for (method, path, body, expected) in [
            (Method::PUT, "/v1/servers/x", &spec, 403),
            (Method::POST, "/v1/transaction", &transaction, 403),
            (Method::POST, "/v1/configs/app/changes", &json!({}), 403),
            (Method::POST, "/v1/tokens", &json!({}), 403),
            (Method::DELETE, &format!("/v1/sessions/{agent}"), &json!({}), 403),
            (Method::GET, "/v1/backup", &json!({}), 403),
            (Method::GET, "/v1/kv/key?key=a", &json!({}), 403),
            (Method::GET, "/v1/kv/keys", &json!({}), 403),
            (Method::PUT, "/v1/kv/key?key=a", &json!({ "value": "1" }), 403),
            (Method::DELETE, "/v1/kv/keys?prefix=", &json!({}), 403),
            (Method::POST, "/v1/kv/imports", &json!({}), 403),
            (Method::GET, "/v1/cluster", &json!({}), 200),
            (Method::PUT, "/v1/leases/job", &json!({ "holder": "me" }), 200),
        ] {
            assert_eq!(status(request(&lab, method, path).json(body)).await, expected, "{path}");
        }

        let client = lab.client();
        let kv = Cluster::with_client(client.clone()).kv();
        assert_eq!(kv.get("a").await.expect_err("refused").code(), "LW0403");
        assert_eq!(kv.put("a", "1").await.expect_err("refused").code(), "LW0403");
        let nested = Command::Atomic { conditions: Vec::new(), commands: vec![define_server()] };
        for command in [define_server(), nested, Command::EndSession { session: SessionId(agent) }] {
            assert_eq!(client.write(command).await.expect_err("refused").code(), "LW0403");
        }
        let join = RpcRequest::Join { info: Default::default(), replace: false, feature_level: u32::MAX };
        for rpc in [join, RpcRequest::Questions { machine: MachineName::new("m1").expect("a name") }] {
            assert_eq!(client.ask(&rpc, WAIT_MAX).await.expect_err("refused").code(), "LW0403");
        }
        let hello = Hello { protocol: PROTOCOL, cluster: None, node: Some(9), instance: 1, purpose: Purpose::Control };
        let as_node = Connection::open(Transport::PlainLoopback, &lab.peer(0).to_string(), &hello).await;
        assert!(as_node.is_err_and(|error| error.to_string().contains("user 65534")));
        let lease = Cluster::with_client(client)
            .lease("mine")
            .expect("a name")
            .ttl(lab.ttl())
            .acquire()
            .await
            .expect("granted");
        lease.session_status().wait_for(|now| now.renewals > 0).await.expect("renewed");
        lease.release().await.expect("released");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declared_trust_keeps_access_open_with_a_warning() {
    for voter_settings in ["[access]\ntrust_local_users = true", "[tls]\nplain = true"] {
        let lab = Lab::start(Plan { voters: 1, voter_settings, ..Plan::default() }).await;
        assert!(lab.works(&["status"]).contains("can run commands"));
        let log = lab.dir().join("log/n1.log");
        eventually("the log warns", async || {
            std::fs::read_to_string(&log).is_ok_and(|log| log.contains("access is open"))
        })
        .await;
        as_other_user(async || {
            lab.client().write(define_server()).await.expect("allowed");
            assert_eq!(status(request(&lab, Method::GET, "/v1/backup")).await, 200);
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokenless_loopback_api_refuses_a_foreign_host() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let get = |host: &str| request(&lab, Method::GET, "/v1/servers").header("host", host);
    for host in ["other.example:7420", "localhost.other.example", "127.0.0.1.other.example"] {
        assert_eq!(status(get(host)).await, 403, "{host}");
    }
    for host in ["LOCALHOST:9", "127.0.0.1", "[::1]:7420", "n1"] {
        assert_eq!(status(get(host)).await, 200, "{host}");
    }
    let token = lab.works(&["token", "create", "root", "--role", "admin"]);
    assert_eq!(status(get("proxy.example").bearer_auth(token.trim())).await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_of_an_earlier_installation_do_not_block_the_agent() {
    if !owns_machine() {
        return left_out!("acting as another user needs root");
    }
    let mut site = Site::new();
    site.init("").await;
    site.works("echo 'command = [\"sleep\", \"600\"]' >s.toml; leaseward server apply -f s.toml");
    site.works("mkdir app; touch app/a; leaseward config publish app --from app; leaseward server stop s");
    site.stop("n1");
    let find = "find n1 -type f -iname '*lock'";
    site.works(&format!("chmod 755 . n1/agent/run n1/agent/sync n1/state; chmod 644 $({find})"));
    let locks = site.works(find);
    assert_eq!(locks.lines().count(), 4, "{locks}");
    // Each ends with its standard input.
    let hold = |lock| {
        let mut holder = std::process::Command::new("flock");
        holder.args([lock, "cat"]).current_dir(site.path(".")).uid(65_534).gid(65_534);
        holder.stdin(Stdio::piped()).spawn().expect("flock starts")
    };
    let holders: Vec<_> = locks.lines().map(hold).collect();
    site.until(&format!("for lock in $({find}); do if flock -n $lock true; then exit 1; fi; done")).await;
    site.start("n1");
    site.until("leaseward server start s").await;
    site.works("touch app/b; leaseward config publish app --from app");
    assert_eq!(site.works(&format!("{find} -perm /077; find n1/agent/run n1/state -prune -perm /077")), "");
    holders.into_iter().for_each(|mut holder| drop(holder.wait()));
}
