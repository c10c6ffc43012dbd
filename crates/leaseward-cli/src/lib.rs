//! The code of the `leaseward` binary: daemon and command line. It is a library only so that fuzz targets can link it.
//!
//! This crate parses arguments and settings, starts the daemon, calls the HTTP API and prints the results. Cluster
//! logic and state live in the library crates.
//!
//! Keys, timers, services, servers and config each have a folder with `args.rs`, `commands.rs` and `output.rs`. A new
//! one adds a variant to `args::Command`; the compiler then requires its arms in this file and in `dry_run.rs`.

// The print macros panic on a closed pipe, and pass control characters through to the terminal.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod allocator;
mod api;
mod args;
mod commands;
mod config;
mod demo_server;
mod desired;
mod dry_run;
mod help;
mod kv;
mod logs;
mod notify;
mod output;
#[cfg(test)]
mod reference;
mod sealed_ca;
mod server;
mod service;
mod session;
mod settings;
mod spec_file;
mod spec_machines;
mod spec_secrets;
mod telemetry;
mod timer;
mod unfinished;
mod value;
#[cfg(test)]
mod value_tests;

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::api::target::Target;
use crate::args::{Arguments, BackupCommand, Command, NodeCommand};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::session::Session;

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // Dispatch the shim first: it must stay single-threaded, without the CLI's runtime.
    let mut raw = std::env::args_os().skip(1);
    match raw.next() {
        Some(first) if first == "shim" => return leaseward_machine::shim::main(raw.collect::<Vec<OsString>>()),
        Some(first) if first == leaseward_machine::doctor::attack::WORD => {
            return leaseward_machine::doctor::attack::main(raw.collect());
        }
        Some(first) if first == leaseward_sync::member::template::WORD => {
            return leaseward_sync::member::template::main();
        }
        Some(first) if first == "demo-server" => return demo_server::main(raw.collect()),
        _ => {}
    }

    allocator::configure();
    let arguments = arguments();
    output::init(arguments.global.output_flags);

    let mut runtime = match arguments.command {
        // Children die with the thread that started them, so that thread must be the main one.
        Command::Dev(_) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            note!("error LW0600: cannot start: {error}");
            return ExitCode::from(1);
        }
    };

    // Boxed, so that the future is not compiled again for each branch of `block_on`.
    let work: Pin<Box<dyn Future<Output = Result<ExitCode, Diagnostic>>>> = Box::pin(run(arguments));
    let outcome = runtime.block_on(work);
    // Work on other threads, such as a DNS lookup, must not delay the exit.
    runtime.shutdown_background();

    let has_failed = outcome.is_err();
    let code = outcome.map_err(Diagnostic::for_command).unwrap_or_else(|diagnostic| {
        if diagnostic.code.is_empty() {
            if !diagnostic.message().is_empty() {
                note!("{}", diagnostic.message());
            }
        } else {
            output::printer::error(&diagnostic);
        }
        ExitCode::from(diagnostic.exit_code())
    });
    telemetry::flush(has_failed);
    code
}

/// Parses the command line, with the environment as the fallback. A `--context` flag is not overridden by
/// an address in the environment.
fn arguments() -> Arguments {
    let matches =
        output::style::for_help(help::arrange(Arguments::command())).try_get_matches().unwrap_or_else(|error| {
            let error = output::escape::usage_error(output::password::hide(help::suggest(error)));
            // `exit` ignores a failure to print the help.
            let has_failed = error.print().is_err_and(|error| error.kind() != std::io::ErrorKind::BrokenPipe);
            std::process::exit(error.exit_code().max(has_failed.into()))
        });
    let from = |name| matches.value_source(name);
    let is_overruled =
        from("context") == Some(ValueSource::CommandLine) && from("addr") == Some(ValueSource::EnvVariable);
    let mut arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    arguments.global.is_timeout_given = from("timeout") != Some(ValueSource::DefaultValue);
    if is_overruled {
        arguments.global.addr = None;
        // It goes with that address.
        if from("token_file") == Some(ValueSource::EnvVariable) {
            arguments.global.token_file = None;
        }
        if from("ca_file") == Some(ValueSource::EnvVariable) {
            arguments.global.ca_file = None;
        }
    }
    arguments
}

async fn run(arguments: Arguments) -> Result<ExitCode, Diagnostic> {
    let Arguments { global, command } = arguments;
    let ok = |()| ExitCode::SUCCESS;
    if global.dry_run {
        dry_run::check(&command)?;
    }
    if global.output == "toml"
        && let Some((kind, name)) = desired::get::subject(&command)
    {
        return desired::get::run(global, kind, name).await.map(ok);
    }

    match command {
        Command::Agent(agent) => commands::agent::main(agent).await.map(ok),
        Command::Init(init) => commands::setup::init::run(&global, init).await.map(ok),
        Command::Join(join) => commands::setup::join::run(&global, join).await.map(ok),
        Command::Dev(dev) => commands::dev::run(dev).await.map(ok),
        Command::Doctor(doctor) => commands::doctor::run(global, doctor).await.map(ExitCode::from),
        Command::Explain { what: subject } if !subject.contains('/') => commands::explain::page(&subject).map(ok),
        Command::Completion { shell } => {
            commands::manual::completion(shell);
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { command, dir } => commands::manual::man(&command, dir.as_deref()).map(ok),
        Command::Validate { file, schema } => commands::validate::run(&file, schema.as_deref()).map(ok),
        Command::Import(import) => {
            commands::import::run(&global, import).map(ExitCode::from).map_err(|error| error.exit(2))
        }
        Command::Version { check_cluster: false } => {
            output::printer::line(&format!("leaseward {}", env!("CARGO_PKG_VERSION")));
            Ok(ExitCode::SUCCESS)
        }
        Command::Backup(command) if !matches!(command, BackupCommand::Create { .. } | BackupCommand::Ls) => {
            commands::backup::offline(&output::printer::Output::parse(&global.output)?, command).await.map(ok)
        }
        Command::Node(NodeCommand::Recover { from, to, wait, generation }) => commands::backup::recover(
            &output::printer::Output::parse(&global.output)?,
            &from,
            to.as_deref(),
            wait,
            generation,
        )
        .await
        .map(ok),
        Command::Leasing(command) => {
            commands::leasing::run(&output::printer::Output::parse(&global.output)?, command).await.map(ok)
        }
        Command::Remote(remote) => commands::remote::run(remote).await.map(ok),
        Command::Run(run) => {
            let target = Target::resolve(&global).map_err(|error| error.exit(commands::run::INTERNAL_ERROR))?;
            commands::run::run(&target, run).await
        }
        Command::Context(context) => {
            commands::context::run(&output::printer::Output::parse(&global.output)?, &global, context).map(ok)
        }
        command => client(&Session::new(global)?, command).await,
    }
}

async fn client(session: &Session, command: Command) -> Result<ExitCode, Diagnostic> {
    let ok = |()| ExitCode::SUCCESS;
    match command {
        Command::Status => commands::status::run(session).await.map(ExitCode::from),
        Command::Events(events) => commands::events::run(session, events).await.map(ok),
        Command::Wait { condition } => commands::wait::run(session, &condition).await.map(ok),
        Command::Kv(kv) => kv::commands::run(session, kv).await.map(ok),
        Command::Notify(notify) => notify::commands::run(session, notify).await.map(ok),
        Command::Timer(timer) => timer::commands::run(session, timer).await.map(ok),
        Command::Lease(lease) => commands::lease::run(session, lease).await.map(ok),
        Command::Server(server) => server::commands::run(session, server).await.map(ok),
        Command::Service(service) => service::commands::run(session, service).await.map(ok),
        Command::Machine(machine) => commands::machine::run(session, machine).await.map(ok),
        Command::Maintenance(maintenance) => commands::policy::maintenance(session, maintenance).await.map(ok),
        Command::Policy(policy) => commands::policy::run(session, policy).await.map(ok),
        Command::Diff(folder) => desired::diff::run(session, &folder).await.map(ExitCode::from),
        Command::Apply(apply) => desired::apply::run(session, &apply).await.map(ok),
        Command::Export { to, with_secrets } => desired::export::run(session, &to, with_secrets).await.map(ok),
        Command::Whatif { event } => commands::whatif::run(session, &event).await.map(ok),
        Command::Backup(BackupCommand::Create { file, force, ca }) => {
            commands::backup::create(&session.api, &session.output, &file, force, &ca).await.map(ok)
        }
        Command::Backup(BackupCommand::Ls) => session.show(|| commands::backup::list(session)).await.map(ok),
        Command::Cert(cert) => commands::cert::run(session, cert).await.map(ok),
        Command::Console { no_open } => commands::console::run(session, no_open).await.map(ok),
        Command::Token(token) => commands::token::run(session, token).await.map(ok),
        Command::Node(node) => commands::node::run(session, node).await.map(ok),
        Command::Config(config) => config::commands::run(session, config).await.map(ExitCode::from),
        Command::Api { method, path, body } => call(session, &method, &path, body.as_deref()).await.map(ok),
        Command::Explain { what: subject } => commands::explain::object(session, &subject).await.map(ok),
        Command::Version { .. } => commands::version::run(session).await.map(ExitCode::from),
        Command::Agent(_)
        | Command::Backup(_)
        | Command::Completion { .. }
        | Command::Dev(_)
        | Command::Import(_)
        | Command::Init(_)
        | Command::Join(_)
        | Command::Leasing(_)
        | Command::Doctor(_)
        | Command::Man { .. }
        | Command::Validate { .. }
        | Command::Remote(_)
        | Command::Run(_)
        | Command::Context(_)
        | Command::Shim { .. } => Ok(ExitCode::from(2)),
    }
}

/// A raw call of the API.
async fn call(session: &Session, method: &str, path: &str, body: Option<&str>) -> Result<(), Diagnostic> {
    let bad = |message: String| Diagnostic::new(Code::BadValue, message);
    let method = Method::from_bytes(method.to_uppercase().as_bytes()).map_err(|error| bad(error.to_string()))?;
    let body: Option<Value> = body
        .map(serde_json::from_str)
        .transpose()
        .map_err(|error| bad(format!("request body is not valid JSON: {error}")))?;
    let response: Value = session.api.call(method, Route::typed(path)?, body.as_ref()).await?;
    output::printer::document_line(&serde_json::to_string_pretty(&response).map_err(|error| bad(error.to_string()))?);
    Ok(())
}
