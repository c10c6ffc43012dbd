//! The demo: starts a server, kills its machine, and shows the failover and the machine catching up on config.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use leaseward_http::model::{MemberSyncList, Server, ServerFile, ServerPhase, SyncPhase};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::cluster::DevCluster;
use super::program;
use crate::api::Api;
use crate::config::upload::{PreparedPublish, Tree};
use crate::output::diagnostic::Diagnostic;

/// The timeout of each step of the demo.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the demo.
pub(super) async fn run(cluster: &mut DevCluster, began: Instant) -> Result<(), Diagnostic> {
    let api = cluster.api();
    let address = cluster.server_address();
    let source = cluster.dir().join("demo");
    let v1 = publish(&api, &source, "version one").await?;
    show!("✓ config set `demo` v{v1} published                             {:.1} s", began.elapsed().as_secs_f64());
    define_server(cluster, &api).await?;
    // A kept cluster may still list the instance of its last run, so only a response counts.
    let is_up = |server: &Server| server.phase == ServerPhase::Running && TcpStream::connect(address).is_ok();
    until(&api, "`hello` to start", is_up).await?;
    let server = until(&api, "`hello` to start", is_up).await?;
    let host = server.machine.clone().unwrap_or_default();
    show!(
        "✓ server `hello` on {host}, address {address}, fencing token {}        {:.1} s",
        token(&server),
        began.elapsed().as_secs_f64()
    );
    show!("  GET http://{address} returns: {}", first_line(&get(address).await?));

    show!("");
    if !cluster.can_fail_over() {
        show!("The demo skips the failover, which needs a second machine: use --nodes 2 or more.");
        return Ok(());
    }
    show!("The demo now kills {host}. Watch the server come back:");
    let before = revision(&api).await?;
    let killed_at = leaseward_raft::runtime::clock::wall_millis();
    let killed = Instant::now();
    cluster.kill_machine(&host)?;
    print_step(Duration::ZERO, &host, "agent and server `hello` stopped (SIGKILL)");
    let server = until(&api, "`hello` to fail over", |server| {
        server.phase == ServerPhase::Running && server.machine.as_deref() != Some(host.as_str())
    })
    .await?;
    let page = get(address).await?;
    let downtime = killed.elapsed();
    let new_host = server.machine.clone().unwrap_or_default();
    phases(&api, before, killed_at, &new_host).await?;
    print_step(downtime, &new_host, "`hello` responds: 200 OK");
    show!(
        "✓ out of service for {:.1} s. GET http://{address} now returns: {}",
        downtime.as_secs_f64(),
        first_line(&page)
    );
    show!("  Timeline {}#/failover", cluster.console());
    catch_up(cluster, &api, &source, &host).await
}

/// Publishes while the machine is down, then brings it back.
async fn catch_up(cluster: &mut DevCluster, api: &Api, source: &Path, host: &str) -> Result<(), Diagnostic> {
    let published = Instant::now();
    let v2 = publish(api, source, "version two").await?;
    let members = synced(api, v2, |members| {
        members.items.iter().filter(|member| member.connected).all(|member| is_at(member, v2))
    })
    .await?;
    let took = published.elapsed().as_millis();
    let synced_machines: Vec<_> =
        members.items.iter().filter(|member| is_at(member, v2)).map(|member| member.machine.as_str()).collect();
    show!(
        "✓ config set `demo` v{v2} published: on {} after {took} ms; {host} is behind (down) and will catch up",
        synced_machines.join(" and ")
    );
    show!("  the page shows: {}", last_line(&get(cluster.server_address()).await?));
    let rollback_start = Instant::now();
    cluster.start_machine(host)?;
    synced(api, v2, |members| {
        members.items.iter().any(|member| member.machine == host && member.connected && is_at(member, v2))
    })
    .await?;
    let greeting = fs::read_to_string(cluster.config_dir(host).join("demo").join("greeting.txt")).unwrap_or_default();
    show!(
        "✓ {host} is back and has `demo` v{v2} ({}) after {:.1} s; `hello` stays where it is",
        greeting.trim(),
        rollback_start.elapsed().as_secs_f64()
    );
    Ok(())
}

fn is_at(member: &leaseward_http::model::MemberSync, version: u64) -> bool {
    member.phase == SyncPhase::Applied && member.applied == version
}

async fn define_server(cluster: &DevCluster, api: &Api) -> Result<(), Diagnostic> {
    let files = cluster.config_dir("{machine}").join("demo");
    let address = cluster.server_address();
    let command =
        [program().display().to_string(), "demo-server".into(), address.to_string(), files.display().to_string()];
    let unfenced = leaseward_machine::fence::namespaces_forbidden().is_some();
    let fence = if unfenced { "requires_fence = \"F0\"\ngrace = \"2s\"\n" } else { "" };
    let text = format!(
        "{fence}command = {}\nconfig = [\"demo\"]\nstart_timeout = \"20s\"\nstop_grace = \"2s\"\n\
         [check]\ntype = \"http\"\nurl = \"http://{address}/healthz\"\ninterval = \"250ms\"\ntimeout = \"1s\"\nmisses = 3\n",
        serde_json::to_string(&command).expect("strings serialize to JSON"),
    );
    let spec = ServerFile::from_toml(&text)
        .map_err(|problem| Diagnostic::new(&problem.code, format!("invalid demo server spec: {}", problem.detail)))?;
    api.call::<Server>(Method::PUT, "/v1/servers/hello", Some(&spec)).await?;
    // In a kept cluster, it may have been stopped.
    api.call::<Value>(Method::POST, "/v1/servers/hello/start", None::<&()>).await.map(drop)
}

/// Publishes a greeting as the next version of the set.
async fn publish(api: &Api, source: &Path, greeting: &str) -> Result<u64, Diagnostic> {
    let failed = |error: std::io::Error| Diagnostic::new(Code::Io, error.to_string());
    fs::create_dir_all(source).map_err(failed)?;
    fs::write(source.join("greeting.txt"), format!("{greeting}\n")).map_err(failed)?;
    let mut prepared =
        PreparedPublish::new(api, "demo", Tree::scan(source, Default::default(), Default::default()).await?).await?;
    prepared.send(api).await?;
    Ok(prepared.commit(api, None, "dev".into(), greeting.to_owned()).await?.version)
}

async fn until(api: &Api, description: &str, condition: impl Fn(&Server) -> bool) -> Result<Server, Diagnostic> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Ok(server) = api.get::<Server>("/v1/servers/hello").await
            && condition(&server)
        {
            return Ok(server);
        }
        if Instant::now() > deadline {
            return Err(Diagnostic::new(
                Code::TimedOut,
                format!("timed out after {STEP_TIMEOUT:?} waiting for {description}"),
            ));
        }
        sleep(Duration::from_millis(10)).await;
    }
}

async fn synced(
    api: &Api,
    version: u64,
    condition: impl Fn(&MemberSyncList) -> bool,
) -> Result<MemberSyncList, Diagnostic> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Ok(members) = api.list::<MemberSyncList>("/v1/configs/demo/members").await
            && members.version == version
            && condition(&members)
        {
            return Ok(members);
        }
        if Instant::now() > deadline {
            return Err(Diagnostic::new(
                Code::TimedOut,
                format!("timed out after {STEP_TIMEOUT:?} waiting for members to apply version {version}"),
            ));
        }
        sleep(Duration::from_millis(10)).await;
    }
}

async fn revision(api: &Api) -> Result<u64, Diagnostic> {
    let status: leaseward_http::model::ClusterStatus = api.get("/v1/cluster").await?;
    Ok(status.revision.0)
}

/// Prints the failover's events, on one timeline with what the demo observed.
async fn phases(api: &Api, after: u64, killed_at: u64, new_host: &str) -> Result<(), Diagnostic> {
    for event in api.events_after(after, Duration::ZERO).await?.items {
        let is_relevant = event.kind == "session" || event.subject == "hello" || event.subject == "server/hello";
        let elapsed = u64::try_from(event.at.unix_millis()).unwrap_or(0).saturating_sub(killed_at);
        if is_relevant {
            let subject = match event.kind.as_str() {
                "server" if event.data["pid"].is_number() => new_host,
                _ => "leader",
            };
            print_step(Duration::from_millis(elapsed), subject, &event.text);
        }
    }
    Ok(())
}

fn print_step(elapsed: Duration, subject: &str, description: &str) {
    show!("  {:06.3}  {subject:<8} {description}", elapsed.as_secs_f64());
}

fn token(server: &Server) -> String {
    server.token.map_or_else(|| "-".into(), |token| token.to_string())
}

async fn get(address: std::net::SocketAddr) -> Result<String, Diagnostic> {
    let failed = |error: reqwest::Error| Diagnostic::new(Code::Unavailable, format!("http://{address}: {error}"));
    let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(5)).build().map_err(failed)?;
    http.get(format!("http://{address}/")).send().await.map_err(failed)?.text().await.map_err(failed)
}

fn first_line(page: &str) -> String {
    strip_tags(page.lines().find(|line| line.contains("<h1>")).unwrap_or(page))
}

fn last_line(page: &str) -> String {
    strip_tags(page.lines().last().unwrap_or(page))
}

/// Returns the text of a line of HTML.
fn strip_tags(html: &str) -> String {
    let mut text = String::new();
    let mut inside = false;
    for c in html.chars() {
        match c {
            '<' => inside = true,
            '>' => inside = false,
            c if !inside => text.push(c),
            _ => {}
        }
    }
    format!("\"{}\"", text.trim())
}
