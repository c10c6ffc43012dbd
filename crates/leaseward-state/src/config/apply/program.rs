//! Records which version of a watched config file each program uses.
//!
//! Invariant: an older report never overwrites a newer one, however late it arrives.

use std::sync::Arc;

use crate::command::{Outcome, Reply};
use crate::config::check_path;
use crate::config::program::{ProgramReport, ProgramSync};
use crate::event::Event;
use crate::limits::{PROGRAMS_MAX, TEXT_BYTES_MAX};
use crate::refusal::{Refusal, not_found};
use crate::session::Owner;
use crate::state::State;
use crate::token::SessionId;

pub(crate) fn report_program(
    state: &mut State,
    session: SessionId,
    step: u64,
    report: &ProgramReport,
    events: &mut Vec<Event>,
) -> Outcome {
    let name = match state.session(session).map(|session| &session.owner) {
        None => return Err(Refusal::NoSession { session }),
        Some(Owner::Machine(machine)) => {
            return Err(Refusal::Invalid(format!("session {session} belongs to machine/{machine}, not to a program")));
        }
        Some(Owner::Client(name)) => name.clone(),
    };

    // A repeated or overtaken report succeeds without effect.
    let existing = state.config.programs.get(&session);
    if existing.is_some_and(|existing| existing.step >= step) {
        return Ok(Reply::Done);
    }

    check_path(&report.file).map_err(|bad| Refusal::Invalid(bad.to_string()))?;
    if report.rejected.as_ref().is_some_and(|rejected| rejected.why.to_string().len() > TEXT_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("the reason must be at most {TEXT_BYTES_MAX} bytes")));
    }

    let set = state.set(&report.set).ok_or_else(|| not_found("config", &report.set))?;
    let newest = report.rejected.as_ref().map_or(0, |rejected| rejected.version).max(report.applied);
    if newest > set.head {
        // The set was removed and recreated in the meantime.
        return Err(Refusal::Outdated(format!("config/{} has no v{newest}", report.set)));
    }

    let is_new = existing.is_none_or(|existing| existing.report.set != report.set);
    if is_new && state.programs_of(&report.set).count() >= PROGRAMS_MAX {
        let what = format!("programs watching config/{}", report.set);
        return Err(Refusal::TooMany { what, max: PROGRAMS_MAX as u64 });
    }

    let has_changed = existing.is_none_or(|existing| existing.report != *report);
    let sync = ProgramSync { report: report.clone(), step, reported: state.revision(), at: state.now() };
    state.config.programs.insert(session, Arc::new(sync));
    if has_changed {
        events.push(Event::ProgramReported { session, name, report: report.clone() });
    }
    Ok(Reply::Done)
}
