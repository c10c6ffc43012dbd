//! `leaseward dev`: runs a local multi-process cluster and a failover demo.
//!
//! Invariants:
//! - The cluster consists of real agents, started as an operator would start them.
//! - However this process exits, nothing that it started outlives it by more than a lease TTL.

/// Prints a line, and ignores errors: a closed standard output must not prevent the cleanup.
macro_rules! show {
    ($($text:tt)*) => {{
        $crate::output::printer::try_line(&format!($($text)*)).ok();
    }};
}

mod cluster;
mod demo;
mod ports;

use std::path::PathBuf;

use leaseward_state::Code;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::cluster::DevCluster;
use crate::api::target::{Context, Contexts};
use crate::args::DevArguments;
use crate::output::diagnostic::Diagnostic;
use crate::unfinished::random_suffix;

/// Runs until the demo or the operator ends it.
pub(crate) async fn run(arguments: DevArguments) -> Result<(), Diagnostic> {
    let began = Instant::now();
    // Before any output or file, so that even an early interrupt leaves nothing behind.
    let interrupted = interrupted();
    let (dir, keep) = match arguments.keep.clone() {
        Some(dir) => (dir, true),
        None => (std::env::temp_dir().join(format!("leaseward-dev-{}", random_suffix())), false),
    };

    let nodes = arguments.nodes;
    if !(1..=9).contains(&nodes) {
        return Err(Diagnostic::new(Code::BadValue, "--nodes must be between 1 and 9"));
    }
    if arguments.etcd.is_some_and(|address| !address.ip().is_loopback()) {
        return Err(Diagnostic::new(Code::BadValue, "--etcd must be a loopback address: this cluster has no TLS"));
    }

    let (roles, machines) = (roles(cluster::voters_among(nodes), nodes), counted(nodes, "machine"));
    show!("leaseward dev: {roles} and {machines}, one process each; state in {}", dir.display());
    let mut cluster = DevCluster::new(dir, nodes, arguments.port, arguments.etcd)?;
    let outcome = tokio::select! {
        outcome = run_cluster(&mut cluster, &arguments, began) => outcome,
        () = interrupted => {
            show!("stopping …");
            Ok(())
        }
    };

    cluster.stop().await;
    remove_context(&cluster.apis());
    if !keep {
        cluster.remove();
    }
    outcome
}

async fn run_cluster(cluster: &mut DevCluster, arguments: &DevArguments, began: Instant) -> Result<(), Diagnostic> {
    if let Some(forbidden) = leaseward_machine::fence::namespaces_forbidden() {
        show!("warning: fence level F0: {}.", forbidden.cause);
        show!(
            "  The demo works, but the kernel does not stop servers at their deadlines. See `leaseward explain LW0322`."
        );
    }

    cluster.start(began).await?;
    let variable = match write_context(cluster.apis()) {
        Ok(()) => "LEASEWARD_CONTEXT=dev".to_owned(),
        // The context is only a convenience, and the home directory may be read-only.
        Err(error) => {
            show!("warning: the context `dev` is not saved: {}", error.message());
            format!("LEASEWARD_ADDR={}", cluster.apis().join(","))
        }
    };

    show!("  API http://{}       CLI   export {variable}", cluster.apis()[0]);
    show!("  Console {}", cluster.console());
    if let Some(endpoints) = cluster.etcd_endpoints() {
        show!("  etcd    export ETCDCTL_ENDPOINTS={endpoints}");
    }

    if !arguments.no_demo {
        demo::run(cluster, began).await?;
    }
    if arguments.exit_after_demo {
        return Ok(());
    }

    let verb = if arguments.keep.is_some() { "keeps" } else { "deletes" };
    show!("");
    show!("Ctrl-C stops everything and {verb} {}.", cluster.dir().display());
    std::future::pending::<()>().await;
    Ok(())
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn roles(voters: usize, nodes: usize) -> String {
    match nodes.saturating_sub(voters) {
        0 => counted(voters, "voter"),
        standbys => format!("{}, {}", counted(voters, "voter"), counted(standbys, "standby")),
    }
}

/// Installs the signal handlers at once, and returns a future that waits for an interrupt.
fn interrupted() -> impl Future<Output = ()> {
    let mut term = signal(SignalKind::terminate()).expect("signal handlers can be installed");
    let mut int = signal(SignalKind::interrupt()).expect("signal handlers can be installed");
    async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
        }
    }
}

fn write_context(api: Vec<String>) -> Result<(), Diagnostic> {
    let mut contexts = Contexts::load()?;
    contexts.contexts.insert("dev".into(), Context { api, ..Context::default() });
    contexts.save()
}

/// Removes the context, unless it now belongs to another cluster.
fn remove_context(api: &[String]) {
    if let Ok(mut contexts) = Contexts::load()
        && contexts.contexts.get("dev").is_some_and(|context| context.api == api)
    {
        contexts.contexts.remove("dev");
        contexts.save().ok();
    }
}

/// Returns the path of our own program.
fn program() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| PathBuf::from("leaseward"))
}
