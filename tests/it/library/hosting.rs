//! The agent and the HTTP API inside a host program, and token roles for watching a lease.

use leaseward::http::serve;
use leaseward::{AgentConfig, Cluster};
use leaseward_test_support::tolerated::TTL_LONG;
use leaseward_tests::site::Site;
use leaseward_tests::{binary, eventually};
use tokio::net::TcpStream;

use super::{HOUR, embedded, with_timeout};

#[tokio::test]
async fn embedded_node_serves_the_api_and_console_until_shutdown() {
    let (dir, cluster) = embedded().await;
    let server = serve(&cluster, "127.0.0.1:0".parse().unwrap()).await.unwrap();
    assert_eq!(serve(&cluster, server.address()).await.unwrap_err().code(), "LW0600");
    let remote = Cluster::with_client(cluster.client().clone());
    assert_eq!(serve(&remote, server.address()).await.unwrap_err().code(), "LW0104");
    assert_eq!(serve(&cluster, "0.0.0.0:0".parse().unwrap()).await.unwrap_err().code(), "LW0104");

    let request = async |path: &str, host: &str, until: &str| {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (mut stream, mut response) = (TcpStream::connect(server.address()).await.unwrap(), Vec::new());
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_buf(&mut response).await.unwrap();
        assert!(String::from_utf8_lossy(&response).contains(until), "{}", String::from_utf8_lossy(&response));
        stream
    };
    request("/console/", "localhost", "200 OK").await;
    request("/v1/leases", "other.example", "403").await;
    let mut open = request("/v1/leases", "localhost", "200 OK").await;
    cluster.shutdown().await;
    with_timeout(tokio::io::copy(&mut open, &mut tokio::io::sink())).await.unwrap();
    eventually("the port is closed", async || TcpStream::connect(server.address()).await.is_err()).await;
    let restarted = Cluster::builder().node("n1").data_dir(dir.path().join("node")).listen(([127, 0, 0, 1], 0).into());
    restarted.start().await.expect("the data directory is free").shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_node_and_member_use_certificates_and_roles() {
    let mut site = Site::new();
    site.init("").await;
    for (name, role) in [("n2", "voter"), ("m1", "member")] {
        let (flags, peer) = (site.flags(name), site.peer("n1"));
        site.works(&format!(
            "leaseward join {peer} {flags} --token $(leaseward token create {name} --join --role {role})"
        ));
    }
    let builder = Cluster::builder().data_dir(site.path("n2")).tls(site.path("n2/tls")).peers([site.peer("n1")]);
    let node = with_timeout(builder.listen(site.peer("n2").parse().unwrap()).start()).await.unwrap();
    let server = serve(&node, site.api("n2").parse().unwrap()).await.unwrap();
    let viewer = site.program("v", "viewer").await;
    let cli = format!("leaseward --addr {} --ca-file v.pem --token-file v.token", server.address());
    site.until(&format!("{cli} lease ls")).await;
    site.fails(&format!("{cli} lease acquire job"), "LW0403");

    let config = |name: &str| AgentConfig {
        real_time: false,
        ttl: TTL_LONG,
        ..AgentConfig::new(name.parse().unwrap(), site.path("m1/agent"), binary())
    };
    let member = Cluster::connect_member(&site.peer("n1"), site.path("m1/tls")).await.unwrap();
    assert_eq!(viewer.agent(config("m1")).await.unwrap_err().code(), "LW0403");
    assert_eq!(member.agent(config("m2")).await.unwrap_err().code(), "LW0403");
    assert_eq!(leaseward::host::agent_config("m1", site.path("m1")).unwrap_err().code(), "LW0104");
    for text in ["first", "second"] {
        let agent = member.agent(config("m1")).await.unwrap();
        node.publish("app").unwrap().file("a", text).await.unwrap();
        site.until(&format!("grep {text} m1/agent/config/app/a")).await;
        if text == "first" { with_timeout(agent.detach()).await } else { with_timeout(agent.stop()).await.unwrap() }
    }

    let mut watch = viewer.watch_holder("job").await.unwrap();
    let lease = node.lease("job").unwrap().ttl(HOUR).acquire().await.unwrap();
    assert_eq!(with_timeout(watch.changed()).await.unwrap().unwrap().owner, "n2");
    site.works("leaseward token revoke v");
    lease.release().await.unwrap();
    assert_eq!(with_timeout(watch.changed()).await.unwrap_err().code(), "LW0401");
    node.shutdown().await;
}
