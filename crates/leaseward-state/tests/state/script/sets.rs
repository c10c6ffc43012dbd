//! The script commands for config policies and rollouts.

use std::error::Error;

use leaseward_state::config::program::{ProgramReport, RejectedVersion};
use leaseward_state::config::rollout::{Pin, RolloutAction, RolloutStep};
use leaseward_state::config::spec::SetSpec;
use leaseward_state::server::Hook;
use leaseward_state::{Command, MachineName, SessionId, SetName, State, Term};

use super::parse::Args;

type ParseResult<T> = Result<T, Box<dyn Error>>;

/// Parses a line, if it is a config set command.
pub(super) fn command(name: &str, args: &mut Args, term: Term) -> ParseResult<Option<Command>> {
    Ok(Some(match name {
        "put-set" => put(args)?,
        "program" => program(args)?,
        "pin" => {
            let set = SetName::new(args.next("set")?)?;
            let machine = match args.next("machine")?.as_str() {
                "all" => None,
                name => Some(MachineName::new(name)?),
            };
            let version = args.rest().first().map(|version| version.parse().ok());
            let pin = version.map(|version| Pin { version, by: "ann".into(), why: "a test".into() });
            Command::PinSet { set, machine, pin }
        }
        "resync" => Command::Resync { set: SetName::new(args.next("set")?)?, machines: machines(args)? },
        "roll-release" | "roll-halt" | "roll-back" | "roll-finish" => {
            let (set, version) = (SetName::new(args.next("set")?)?, args.next_number("version")?);
            let step = match name {
                "roll-release" => RolloutStep::Release(machines(args)?),
                "roll-halt" => RolloutStep::Halt(args.next("reason")?.into()),
                "roll-back" => RolloutStep::RollBack(args.next("reason")?.into()),
                _ => RolloutStep::Finish,
            };
            Command::StepRollout { set, version, step, term }
        }
        "steer" => {
            let (set, version) = (SetName::new(args.next("set")?)?, args.next_number("version")?);
            let steer = match args.next("action")?.as_str() {
                "halt" => RolloutAction::Halt,
                "resume" => RolloutAction::Resume,
                "abort" => RolloutAction::Abort,
                _ => RolloutAction::Finish,
            };
            Command::SteerRollout { set, version, steer, by: "ann".into() }
        }
        _ => return Ok(None),
    }))
}

fn machines(args: &mut Args) -> ParseResult<Vec<MachineName>> {
    args.rest().iter().map(|name| Ok(MachineName::new(name.as_str())?)).collect()
}

/// `program SESSION SET:FILE APPLIED step=2 rejected=3 why=…`.
fn program(args: &mut Args) -> ParseResult<Command> {
    let session = SessionId(args.next_number("session")?);
    let follows = args.next("SET:FILE")?;
    let (set, file) = follows.split_once(':').ok_or("SET:FILE")?;
    let applied = args.next_number("version")?;
    let step = args.key("step").map_or(Ok(1), |step| step.parse())?;
    let why = args.key("why").unwrap_or_default();
    let rejected = args.key("rejected").map(|version| version.parse()).transpose()?;
    let rejected = rejected.map(|version| RejectedVersion { version, why: why.into() });
    let report = ProgramReport { set: SetName::new(set)?, file: file.to_owned(), applied, rejected };
    Ok(Command::ReportProgram { session, step, report })
}

fn put(args: &mut Args) -> ParseResult<Command> {
    let name = args.next("set")?;
    let (name, if_version) = match name.split_once('@') {
        Some((name, version)) => (name.to_owned(), Some(version.parse()?)),
        None => (name, None),
    };
    let mut spec = SetSpec::default();
    spec.rollout.staged = args.flag("staged");
    if let Some(count) = args.key("canaries") {
        spec.rollout.canaries = count.parse()?;
    }
    if let Some(count) = args.key("max-unavailable") {
        spec.rollout.max_unavailable = count.parse()?;
    }
    if let Some(keep) = args.key("keep") {
        spec.keep_versions = keep.parse()?;
    }
    if let Some(millis) = args.key("scan") {
        spec.scan_each_ms = millis.parse()?;
    }
    spec.check = args.key("check").map(|program| Hook::new(vec![program], 1000));
    spec.ignore = args.key("ignore").into_iter().collect();
    spec.members = args.key("label").map(|value| ("label".into(), value)).into_iter().collect();
    spec.quota_bytes = args.key("quota").map(|bytes| bytes.parse()).transpose()?;
    Ok(Command::PutSet { set: SetName::new(name)?, spec: Box::new(spec), if_version })
}

/// Shows what each machine should have of a set.
pub(super) fn wanted(state: &State, set_name: &SetName) -> String {
    let Some(set) = state.set(set_name) else { return "no such set\n".into() };
    let mut out = String::new();
    for (name, machine) in state.machines() {
        let args = match state.wanted_version(set_name, set, name, machine) {
            None => "nothing".to_owned(),
            Some(wanted) => {
                let live = wanted.live.map_or("what it has".to_owned(), |version| format!("v{}", version.number));
                let staged = wanted.staged.map_or_else(String::new, |version| format!(", v{} ready", version.number));
                let attempt = if wanted.attempt > 0 { format!(", attempt {}", wanted.attempt) } else { String::new() };
                format!("{live}{staged}{attempt}")
            }
        };
        out += &format!("{name}: {args}\n");
    }
    out
}

/// Shows what programs should have of a set.
pub(super) fn for_programs(state: &State, set: &SetName) -> String {
    let version = state.set(set).and_then(|set| set.for_programs());
    version.map_or("nothing\n".to_owned(), |version| format!("v{}\n", version.number))
}
