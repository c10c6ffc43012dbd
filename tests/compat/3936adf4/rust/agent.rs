//! Runs a server and renders a template without the `leaseward` binary: `cargo run -p leaseward --example agent`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use leaseward::types::Command;
use leaseward::types::state::config::spec::SetSpec;
use leaseward::types::state::server::{FenceLevel, ServerSpec};
use leaseward::{BoxError, Cluster, host};

fn main() -> Result<ExitCode, BoxError> {
    // The agent starts this executable as its helpers. That must be handled before any thread exists.
    if let Some(code) = host::run_helper() {
        return Ok(code);
    }
    tokio::runtime::Runtime::new()?.block_on(run())?;
    Ok(ExitCode::SUCCESS)
}

async fn run() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder().data_dir(dir.path().join("node")).listen("127.0.0.1:0".parse()?).start().await?;
    let mut config = host::agent_config("m1", dir.path())?;
    config.real_time = false;
    let agent = cluster.agent(config).await?;

    let spec = SetSpec { templates: true, ..SetSpec::default() };
    cluster.client().write(Command::PutSet { set: "app".parse()?, spec: spec.into(), if_version: None }).await?;
    cluster.publish("app")?.file("greeting.tmpl", "rendered for {{ machine }}").await?;
    print_when_written(&dir.path().join("config/app/greeting")).await?;

    let output = dir.path().join("output");
    let script = "echo the server runs >$0; exec sleep 60";
    let mut spec = ServerSpec::new(["/bin/sh", "-c", script, &output.to_string_lossy()]);
    // Lets the example run where namespaces are forbidden.
    (spec.requires_fence, spec.grace_ms) = (FenceLevel::F0, Some(1_000));
    cluster.client().write(Command::PutServer { server: "web".parse()?, spec: spec.into(), if_version: None }).await?;
    print_when_written(&output).await?;

    agent.stop().await?;
    println!("the server has stopped");
    cluster.shutdown().await;
    Ok(())
}

async fn print_when_written(file: &Path) -> Result<(), BoxError> {
    for _ in 0..1_000 {
        if let Some(line) = std::fs::read_to_string(file).unwrap_or_default().lines().next() {
            println!("{line}");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    Err(format!("timed out waiting for {}", file.display()).into())
}
