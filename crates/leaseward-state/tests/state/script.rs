//! Runs the test script language, in which each line is one entry.

mod parse;
mod sets;
mod show;

use std::error::Error;

use goldenscript::{Argument, Context, Runner};
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::{
    ClusterMillis, Entry, FencingToken, Generation, MachineName, Request, RequestKey, Revision, State, Term,
};
use leaseward_state::{ServerName, SetName, UnixMillis};

use parse::Args;

/// A state, and the leader and the clock that its entries come from.
#[derive(Default)]
pub(crate) struct Scenario {
    state: State,
    term: Term,
    /// Cluster time.
    clock: u64,
    /// How far the leader's wall clock is ahead of it.
    wall_ahead: i64,
}

type Outcome = Result<String, Box<dyn Error>>;

impl Runner for Scenario {
    type Command = goldenscript::Command;

    fn start_script(&mut self) -> Result<(), Box<dyn Error>> {
        self.term = Term(1);
        Ok(())
    }

    fn run(&mut self, command: &goldenscript::Command, _: &Context) -> Outcome {
        let mut args = Args::new(command.name.clone(), command.args.iter().map(key_and_value));
        let output = match command.name.as_str() {
            "clock" => self.set_clock(&mut args)?,
            "wall" => self.set_wall(&mut args)?,
            "term" => self.set_term(&mut args)?,
            "generation" => {
                self.state = State::empty(Generation(args.next_number("generation")? as u16));
                self.apply(leaseward_state::Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: self.term }.into());
                String::new()
            }
            "restart" => self.restart()?,
            "state" => show::state(&self.state),
            "events" => self.show_events(&mut args)?,
            "orders" => show::orders(&self.state.orders(&MachineName::new(args.next("machine")?)?)),
            "wanted" => sets::wanted(&self.state, &SetName::new(args.next("set")?)?),
            "config-bytes" => format!("{} bytes\n", self.state.config_bytes()),
            "for-programs" => sets::for_programs(&self.state, &SetName::new(args.next("set")?)?),
            "flood" => self.flood(&mut args)?,
            _ => self.entry(&mut args)?,
        };
        args.finish()?;
        self.state.check_invariants()?;
        Ok(output)
    }
}

fn key_and_value(argument: &Argument) -> (Option<String>, String) {
    match argument {
        Argument::KeyValue(key, value) => (Some(key.clone()), value.clone()),
        Argument::Positional(value) => (None, value.clone()),
        other => panic!("{other:?}"),
    }
}

impl Scenario {
    fn entry(&mut self, args: &mut Args) -> Outcome {
        let key = args.key("key").map(|text| request_key(&text)).transpose()?;
        let named = args.flag("named");
        let command = parse::command(args, &self.state, self.term)?;
        let applied = self.apply(Request { key, named, command });
        Ok(show::applied(self.state.revision(), &applied))
    }

    fn apply(&mut self, request: Request) -> leaseward_state::Applied {
        let revision = self.state.revision().next();
        let at = UnixMillis(self.clock.saturating_add_signed(self.wall_ahead));
        let elapsed = ClusterMillis(self.clock);
        self.state.apply(&Entry { revision, term: self.term, at, elapsed, request })
    }

    fn set_clock(&mut self, args: &mut Args) -> Outcome {
        self.clock = parse::millis(&args.next("time")?)?;
        Ok(String::new())
    }

    /// Sets the offset of the leader's wall clock.
    fn set_wall(&mut self, args: &mut Args) -> Outcome {
        let (direction, offset_ms) = (args.next("ahead or behind")?, parse::millis(&args.next("time")?)? as i64);
        self.wall_ahead = match direction.as_str() {
            "ahead" => offset_ms,
            "behind" => -offset_ms,
            _ => return Err("wall ahead|behind TIME".into()),
        };
        Ok(String::new())
    }

    fn set_term(&mut self, args: &mut Args) -> Outcome {
        self.term = Term(args.next_number("term")?);
        Ok(String::new())
    }

    /// Reloads the state from its records, as after a restart.
    fn restart(&mut self) -> Outcome {
        let records: Vec<_> = self.state.records().collect();
        self.state = State::restore(records.clone())?;
        assert!(self.state.records().eq(records), "the same records");
        Ok(String::new())
    }

    fn show_events(&mut self, args: &mut Args) -> Outcome {
        let after = args.key("after").map(|text| text.parse()).transpose()?.unwrap_or(0);
        let count = args.flag("count");
        let Some(events) = self.state.events_after(Revision(after)) else {
            return Ok(format!("not all kept: compacted at {}\n", self.state.compacted()));
        };
        if count {
            return Ok(format!("{} events\n", events.count()));
        }
        Ok(events
            .map(|recorded| {
                let (event, at) = (&recorded.event, recorded.at);
                let position = format!("@{}.{} {at}ms", recorded.revision, recorded.part);
                format!("{position} {}/{}: {}\n", event.kind(), event.subject(), show::plain(event))
            })
            .collect())
    }

    /// Applies many entries without printing them.
    fn flood(&mut self, args: &mut Args) -> Outcome {
        for _ in 0..args.next_number("count")? {
            self.apply(parse::client("flood", 1000).into());
            let session = leaseward_state::SessionId(self.state.revision().0);
            self.apply(leaseward_state::Command::EndSession { session }.into());
        }
        Ok(format!("@{}\n", self.state.revision()))
    }
}

fn request_key(text: &str) -> Result<RequestKey, Box<dyn Error>> {
    let (client, sequence) = text.split_once('/').ok_or("key=CLIENT/SEQUENCE")?;
    Ok(RequestKey { client: client.parse()?, sequence: sequence.parse()? })
}

/// Returns the token of a server's latest assignment.
fn token_of(state: &State, server: &ServerName) -> FencingToken {
    state.server(server).and_then(|server| server.last_token).unwrap_or(FencingToken(0))
}
