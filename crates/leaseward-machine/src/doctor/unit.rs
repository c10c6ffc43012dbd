//! Checks a server's systemd unit against this machine. It starts and changes nothing.

use leaseward_state::server::{InheritedTimeouts, ServerSpec};

use super::finding::{Finding, State, bad, ok};
use crate::unit::inspect::inspect_unit;
use crate::unit::setup::inspect_setup;

const NAME: &str = "unit";

/// Checks that the unit can run here, inside the fence. Blocks while systemd does not respond.
#[must_use]
pub fn check_unit(unit: &str, spec: &ServerSpec, inherited: InheritedTimeouts) -> Vec<Finding> {
    let inspection = inspect_unit(unit);
    let mut findings = vec![match &inspection.fault {
        Some(fault) => finding(State::Failed, fault),
        None => ok(NAME, format!("{unit} is installed")),
    }];
    if inspection.is_stray {
        let advice = format!("run `systemctl stop {unit}` on all machines but one, where a new server adopts it");
        findings.push(bad(NAME, State::Warning, format!("{unit} runs here without the lease"), &advice));
    }
    if let Some(program) = inspection.delegate {
        let fact =
            format!("{unit} uses {program}, whose work runs outside the fence, and can run on two machines at once");
        findings.push(bad(NAME, State::Warning, fact, "run a container with `podman run --cgroups=split`"));
    }

    // Without systemd, the fault above is the only finding.
    let setup = inspect_setup(unit, &spec.mounts).unwrap_or_default();
    let overruled = setup.timeouts.map(|timeouts| timeouts.overruled_by(unit, spec, inherited)).unwrap_or_default();
    findings.extend(setup.hazards.iter().map(|text| finding(State::Failed, text)));
    findings.extend(setup.warnings.iter().chain(&overruled).map(|text| finding(State::Warning, text)));
    findings
}

/// Returns the finding for a text that ends with its fix.
fn finding(state: State, text: &str) -> Finding {
    let (fact, advice) = text.split_once(": ").unwrap_or((text, "leave this machine out of `candidates`"));
    bad(NAME, state, fact.to_owned(), advice)
}
