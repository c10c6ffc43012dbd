//! `leaseward doctor`: checks that this machine can run servers, and that fencing holds under injected faults.
//!
//! Invariants:
//! - No cluster is contacted.
//! - No file or process is left behind, even after an interrupt.
//! - The watchdog device is never opened, because opening it starts its countdown.

mod fence;
mod progress;

use std::path::PathBuf;

use leaseward_node::doctor::checkup::{self, Finding, State};
use leaseward_state::Code;
use serde::Serialize;

use crate::args::{DoctorArguments, Global};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field};
use crate::settings::Settings;

pub(crate) use self::fence::hangup_is_ignored;

/// What the checks have found.
#[derive(Debug, Serialize)]
struct Checkup {
    healthy: bool,
    items: Vec<Finding>,
}

/// Returns 0 if nothing failed, nothing survived and every trial was done, otherwise 1.
pub(crate) async fn run(global: Global, mut doctor: DoctorArguments) -> Result<u8, Diagnostic> {
    let output = &Output::parse(&global.output)?;
    if let Some(path) = &doctor.config {
        let settings = Settings::read(path)?;
        doctor.watchdog = doctor.watchdog.or(settings.machine.watchdog);
        doctor.data = doctor.data.or(Some(settings.node.data));
    }
    if doctor.fence { fence::run(output, doctor).await } else { checks(output, doctor).await }
}

fn data(doctor: &DoctorArguments) -> PathBuf {
    doctor.data.clone().unwrap_or_else(std::env::temp_dir)
}

async fn checks(output: &Output, doctor: DoctorArguments) -> Result<u8, Diagnostic> {
    let look = move || checkup::look(&data(&doctor), doctor.watchdog.as_deref());
    let looked = tokio::task::spawn_blocking(look).await;
    let items = looked.map_err(|error| broken(error.to_string()))?;
    let healthy = items.iter().all(|finding| finding.state < State::Failed);
    let columns = [
        column("CHECK", |of| field(of, "name")),
        column("STATE", |of| field(of, "state")),
        column("FACT", |of| field(of, "fact")),
        column("DO", |of| field(of, "advice")),
    ];
    printer::list(output, &Checkup { healthy, items }, &columns)?;
    Ok(u8::from(!healthy))
}

fn broken(why: impl Into<String>) -> Diagnostic {
    Diagnostic::new(Code::FenceTestFailed, "cannot run the fence tests")
        .why(why)
        .hint("leaseward doctor      check this machine's prerequisites")
}
