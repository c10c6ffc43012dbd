//! Checks a server's systemd unit against this machine. It starts and changes nothing.

use super::finding::{Finding, State, bad, ok};
use crate::unit::inspect::inspect_unit;

const NAME: &str = "unit";

/// Checks that the unit can run here, inside the fence. Blocks while systemd does not respond.
#[must_use]
pub fn check(unit: &str) -> Vec<Finding> {
    let found = inspect_unit(unit);
    let mut findings = vec![match &found.fault {
        Some(fault) => {
            let (fact, advice) = fault.split_once(": ").unwrap_or((fault, "leave this machine out of `candidates`"));
            bad(NAME, State::Failed, fact.to_owned(), advice)
        }
        None => ok(NAME, format!("{unit} is installed")),
    }];
    if found.is_stray {
        let advice = format!("run `systemctl stop {unit}` on all machines but one, where a new server adopts it");
        findings.push(bad(NAME, State::Warning, format!("{unit} runs here without the lease"), &advice));
    }
    if let Some(program) = found.delegate {
        let fact =
            format!("{unit} uses {program}, whose work runs outside the fence, and can run on two machines at once");
        findings.push(bad(NAME, State::Warning, fact, "run a container with `podman run --cgroups=split`"));
    }
    findings
}
