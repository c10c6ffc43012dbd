//! `leaseward machine`: lists, checks, labels, cordons, drains and removes machines.

pub(crate) mod label;

use leaseward_http::model::{ConfirmDead, Cordon, DrainMachine, Machine, MachineList};
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::args::{CordonArguments, MachineCommand};
use crate::commands::doctor;
use crate::output::diagnostic::Diagnostic;
use crate::output::outcome::report;
use crate::output::printer::{self, Column, column, field, note, wide};
use crate::server::operation;
use crate::session::Session;

fn columns() -> Vec<Column> {
    vec![
        column("MACHINE", |machine| field(machine, "name")),
        column("STATE", |machine| {
            let connected = machine["connected"].as_bool().unwrap_or_default();
            match (connected, machine["cordoned"].is_null()) {
                (false, _) => "✖ gone".into(),
                (true, true) => "● connected".into(),
                (true, false) if machine["cordon"]["drains"] == true => "◐ draining".into(),
                (true, false) if machine["cordon"]["quarantine"] == true => "◐ quarantine".into(),
                (true, false) => "◐ cordoned".into(),
            }
        }),
        column("FENCE", |machine| field(machine, "fence")),
        column("SERVERS", |machine| field(machine, "servers")),
        column("SINCE", |machine| field(machine, "since")),
        wide("ADDRESS", |machine| field(machine, "address")),
        wide("LABELS", |machine| field(machine, "labels")),
        wide("VERSION", |machine| field(machine, "agent_version")),
        wide("CAPACITY", |machine| field(machine, "capacity")),
        wide("UNTIL", |machine| field(machine, "cordon.until")),
        wide("CORDONED", |machine| field(machine, "cordoned")),
    ]
}

pub(crate) async fn run(session: &Session, command: MachineCommand) -> Result<(), Diagnostic> {
    let api = &session.api;
    match command {
        MachineCommand::Ls => {
            session
                .show(|| async {
                    let machines: MachineList = api.list("/v1/machines").await?;
                    printer::list(&session.output, &machines, &columns())
                })
                .await
        }
        MachineCommand::Get { name } => {
            session
                .show(|| async {
                    let machine: Machine = api.get(Route::machine(&name)?).await?;
                    printer::object(&session.output, &machine, &columns())
                })
                .await
        }
        MachineCommand::Check { config, offline, inputs } => {
            let inputs = doctor::Inputs {
                specs: &inputs.file,
                policies: &inputs.policy,
                ssh: &inputs.ssh,
                ssh_options: &inputs.ssh_option,
            };
            doctor::check_machine(session, config, offline, inputs).await
        }
        MachineCommand::Label { name, set, remove, reset } => label::run(session, &name, &set, remove, reset).await,
        MachineCommand::Cordon(arguments) => cordon(session, arguments, false).await,
        MachineCommand::Quarantine(arguments) => cordon(session, arguments, true).await,
        MachineCommand::Drain { cordon: CordonArguments { name, message, lasting }, deadline, steady } => {
            let session = &session.extended(async { deadline.unwrap_or_default() }).await;
            let (lasting, deadline) = (lasting.map(Into::into), deadline.map(Into::into));
            let request = DrainMachine { reason: message, lasting, deadline, quarantine: false };
            let prompt = format!("This moves every server off {name}, one at a time. Each move interrupts service.");
            operation::confirm_and_start(
                session,
                Route::machine(&name)?.then("drain"),
                Some(&request),
                &prompt,
                steady.stable_for,
            )
            .await
        }
        MachineCommand::Resume { name } => {
            let mut machine: Machine =
                api.call(Method::POST, Route::machine(&name)?.then("resume"), None::<&()>).await?;
            report(machine.outcome.take().unwrap_or_else(|| leaseward_http::outcome::resume(&machine)))
        }
        MachineCommand::ConfirmDead { name, confirm } => {
            let route = Route::machine(&name)?.then("confirm-dead");
            let prompt = format!(
                "If {name} is not powered off, its servers may run twice. Check the machine itself, not a \
                 dashboard."
            );
            let confirm = session.confirm_by_name(&prompt, &name, confirm)?;

            let request = ConfirmDead { confirm, by: crate::session::current_user() };
            let _: Value = api.call(Method::POST, route, Some(&request)).await?;
            note!("✓ {name} is confirmed dead: its servers may start elsewhere");
            Ok(())
        }
        MachineCommand::Rm { name } => {
            let route = Route::machine(&name)?;
            session.confirm(&format!("This removes machine {name} from the cluster."))?;
            let _: Value = api.call(Method::DELETE, route, None::<&()>).await?;
            note!("✓ {name} removed");
            Ok(())
        }
    }
}

async fn cordon(session: &Session, arguments: CordonArguments, quarantine: bool) -> Result<(), Diagnostic> {
    let CordonArguments { name, message, lasting } = arguments;
    let request = Cordon { reason: message, lasting: lasting.map(Into::into), quarantine };
    let _: Value = session.api.call(Method::POST, Route::machine(&name)?.then("cordon"), Some(&request)).await?;
    match quarantine {
        true => note!("✓ {name} is quarantined: it gets a new server only if no other machine can run it"),
        false => note!("✓ {name} is cordoned: no new servers are placed on it"),
    }
    Ok(())
}
