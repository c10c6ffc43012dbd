//! A web service whose instances form their own cluster. It has a singleton, a timer, live config, backups, the
//! Leaseward API and a readiness route, and it hands over on SIGTERM.
//!
//! `cargo run -p leaseward --example service` starts one instance. Every instance runs this same code at every start,
//! also with an empty volume. These variables tell them apart:
//!
//! | Variable | Default | Meaning |
//! |---|---|---|
//! | `APP_NAME` | `app-0` | The node's name |
//! | `APP_DATA` | `data/app-0` | Its volume |
//! | `APP_LISTEN` | `127.0.0.1:7501` | Its peer port |
//! | `APP_ADVERTISE` | `APP_LISTEN` | Its entry in the list of peers |
//! | `APP_PEERS` | Only this node | All nodes, separated by commas |
//! | `APP_TLS` | No TLS | A directory with `ca.pem`, `cert.pem` and `key.pem` |
//! | `APP_BACKUPS` | In the volume | A directory for backups |
//! | `APP_WEB` | `127.0.0.1:8080` | The service's own port: `/max` and `/ready` |
//! | `APP_API` | `127.0.0.1:7500` | The port for `leaseward --addr` and the console |
//!
//! With the arguments `restore FILE`, it restores a backup into its volume and exits.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use leaseward::{Backups, BoxError, Builder, Cluster, Code, ConfigWatch, Lease, Singleton, TimerRun};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;

#[derive(serde::Deserialize)]
struct Limits {
    max: u32,
}

struct Dispatcher;

impl Singleton for Dispatcher {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        println!("dispatching under token {}", term.token());
        let lost = term.lost().await; // Select on this beside your work.
        println!("standing down: {}", lost.reason);
        Ok(())
    }
}

async fn send_invoices(run: TimerRun) -> Result<(), BoxError> {
    // Synchronous work belongs on a thread of its own. That cannot be cancelled, so it checks before each step.
    let work = tokio::task::spawn_blocking(move || {
        run.check()?;
        println!("sending {} under token {}", run.id, run.token);
        Ok(())
    });
    work.await?
}

fn setting(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn node() -> Result<Builder, BoxError> {
    let (name, listen) = (setting("APP_NAME", "app-0"), setting("APP_LISTEN", "127.0.0.1:7501"));
    let advertise = setting("APP_ADVERTISE", &listen);
    let mut node = Cluster::builder()
        .data_dir(setting("APP_DATA", &format!("data/{name}")))
        .node(name)
        .listen(listen.parse()?)
        .bootstrap(setting("APP_PEERS", &advertise).split(','))
        .advertise(advertise)
        .backups(env::var("APP_BACKUPS").map(|dir| Backups::default().dir(dir)).unwrap_or_default());
    if let Ok(dir) = env::var("APP_TLS") {
        node = node.tls(dir);
    }
    Ok(node)
}

async fn load_limits(cluster: &Cluster) -> leaseward::Result<ConfigWatch<Limits>> {
    match cluster.config("app", "limits.toml").await {
        Err(error) if error.code() == Code::NotFound => {}
        loaded => return loaded,
    }
    // In a new cluster, the first instance publishes the defaults.
    match cluster.publish("app")?.if_version(0).file("limits.toml", "max = 10").await {
        Err(error) if error.code() != Code::VersionConflict => Err(error),
        _ => cluster.config("app", "limits.toml").await,
    }
}

async fn follow(mut limits: ConfigWatch<Limits>, current: watch::Sender<Arc<Limits>>) -> leaseward::Result<()> {
    loop {
        let new = limits.changed().await?;
        current.send_replace(new.value);
        limits.applied(new.version).await.ok();
    }
}

/// A deploy stops the next instance only after this has returned 200.
async fn ready(cluster: Cluster) -> StatusCode {
    match timeout(Duration::from_millis(500), cluster.ready()).await {
        Ok(Ok(())) => StatusCode::OK,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn serve(cluster: &Cluster) -> Result<(), BoxError> {
    let _api = leaseward::http::serve(cluster, setting("APP_API", "127.0.0.1:7500").parse()?).await?;
    let limits = load_limits(cluster).await?;
    let _invoices = cluster.timer("invoices").cron("0 3 * * *").retries(2).spawn(send_invoices).await?;
    let dispatcher = cluster.singleton("dispatcher", Dispatcher);

    let ((update, current), node) = (watch::channel(Arc::clone(&limits.current().value)), cluster.clone());
    let routes = Router::new()
        .route("/max", get(move || std::future::ready(current.borrow().max.to_string())))
        .route("/ready", get(move || ready(node.clone())));
    let web = TcpListener::bind(setting("APP_WEB", "127.0.0.1:8080")).await?;

    tokio::select! {
        served = axum::serve(web, routes) => Ok(served?),
        followed = follow(limits, update) => Ok(followed?),
        ended = dispatcher.ended() => Ok(ended?),
        fatal = cluster.stopped() => Err(fatal.into()),
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [] => {}
        [command, file] if command == "restore" => {
            println!("restored as generation {}", node()?.restore(file, None).await?.0);
            return Ok(());
        }
        _ => return Err("usage: service [restore FILE]".into()),
    }

    // First, because `start` can wait long for its peers, and a container's first process ignores unhandled signals.
    let mut terminate = signal(SignalKind::terminate())?;
    let cluster = tokio::select! {
        started = node()?.start() => started?,
        _ = terminate.recv() => return Ok(()),
    };
    let result = tokio::select! {
        result = serve(&cluster) => result,
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };

    // Releases the singleton and the leadership, so that no other instance waits for a TTL.
    cluster.shutdown().await;
    result
}
