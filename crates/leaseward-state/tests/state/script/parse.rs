//! Parses script lines into commands.

use std::collections::BTreeMap;
use std::error::Error;

use leaseward_state::command::{Acquire, Assign, Condition, OpenMachine, PublishSet, ServerReport};
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::policy::{Pause, Policy};
use leaseward_state::server::{
    Cause, Certificate, Connection, Destination, Exit, FenceLevel, FenceProof, ServerSpec, ServerStatus, Wanted,
};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    Command, FencingToken, LeaseName, MachineName, Revision, ServerName, SessionId, SetName, State, Term, UnixMillis,
};

use super::token_of;

type ParseResult<T> = Result<T, Box<dyn Error>>;

/// The positional and keyed arguments of a script line, in order.
pub(crate) struct Args {
    name: String,
    positional: Vec<String>,
    keyed: Vec<(String, String)>,
}

impl Args {
    pub(crate) fn new(name: String, args: impl Iterator<Item = (Option<String>, String)>) -> Self {
        let mut this = Self { name, positional: Vec::new(), keyed: Vec::new() };
        for (key, value) in args {
            match key {
                Some(key) => this.keyed.push((key, value)),
                None => this.positional.push(value),
            }
        }
        this
    }

    fn parse(line: &str) -> Self {
        let mut parts = line.split_whitespace().map(str::to_owned);
        let name = parts.next().unwrap_or_default();
        let args = parts.map(|part| match part.split_once('=') {
            Some((key, value)) => (Some(key.to_owned()), value.to_owned()),
            None => (None, part),
        });
        Self::new(name, args)
    }

    pub(crate) fn key(&mut self, key: &str) -> Option<String> {
        let index = self.keyed.iter().position(|(found, _)| found == key)?;
        Some(self.keyed.remove(index).1)
    }

    fn number<T: std::str::FromStr<Err = std::num::ParseIntError>>(&mut self, key: &str) -> ParseResult<Option<T>> {
        Ok(self.key(key).map(|text| text.parse()).transpose()?)
    }

    fn time(&mut self, key: &str, default: u64) -> ParseResult<u64> {
        self.key(key).map_or(Ok(default), |text| millis(&text))
    }

    pub(crate) fn flag(&mut self, flag: &str) -> bool {
        let index = self.positional.iter().position(|found| found == flag);
        index.map(|index| self.positional.remove(index)).is_some()
    }

    pub(crate) fn next(&mut self, description: &str) -> ParseResult<String> {
        if self.positional.is_empty() {
            Err(format!("{}: missing {description}", self.name).into())
        } else {
            Ok(self.positional.remove(0))
        }
    }

    pub(crate) fn next_number(&mut self, description: &str) -> ParseResult<u64> {
        Ok(self.next(description)?.parse()?)
    }

    pub(crate) fn rest(&mut self) -> Vec<String> {
        std::mem::take(&mut self.positional)
    }

    pub(crate) fn finish(&self) -> ParseResult<()> {
        if self.positional.is_empty() && self.keyed.is_empty() {
            return Ok(());
        }
        Err(format!("{}: unexpected arguments {:?} {:?}", self.name, self.positional, self.keyed).into())
    }
}

/// Returns milliseconds: `250ms`, `3s`, `2h`, or a plain number of them.
pub(crate) fn millis(text: &str) -> ParseResult<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "" | "ms" => 1,
        "s" => 1000,
        "h" => 3_600_000,
        other => return Err(format!("no unit of time: {other}").into()),
    };
    Ok(digits.parse::<u64>()? * unit)
}

pub(crate) fn client(name: &str, ttl_ms: u64) -> Command {
    Command::OpenSession { name: name.into(), ttl_ms }
}

/// Parses a line into a command. Omitted sessions and tokens are taken from the state.
pub(crate) fn command(args: &mut Args, state: &State, current_term: Term) -> ParseResult<Command> {
    let term = Term(args.number("term")?.unwrap_or(current_term.0));
    Ok(match args.name.clone().as_str() {
        "open" => client(&args.next("name")?, args.time("ttl", 3000)?),
        "machine" => Command::OpenMachine(machine(args)?),
        "end" => Command::EndSession { session: SessionId(args.next_number("session")?) },
        "close" => {
            let ids: Result<_, _> = args.rest().iter().map(|id| id.parse().map(SessionId)).collect();
            Command::CloseSessions { sessions: ids?, term }
        }
        "acquire" => Command::Acquire(acquire(args)?),
        "withdraw" => Command::Withdraw {
            lease: LeaseName::new(args.next("lease")?)?,
            session: SessionId(args.number("session")?.ok_or("session=")?),
            holder: args.key("holder").unwrap_or_default(),
        },
        "release" => Command::Release {
            lease: LeaseName::new(args.next("lease")?)?,
            token: FencingToken(args.number("token")?.ok_or("token=")?),
        },
        "revoke" => Command::Revoke {
            lease: LeaseName::new(args.next("lease")?)?,
            token: args.number("token")?.map(FencingToken),
        },
        "end-delay" => Command::EndDelay {
            lease: LeaseName::new(args.next("lease")?)?,
            token: FencingToken(args.number("token")?.ok_or("token=")?),
            term,
        },
        "cordon" | "drain" => {
            let drains = args.name == "drain";
            let machine = MachineName::new(args.next("machine")?)?;
            let until = args.number("until")?.map(UnixMillis);
            let cordon = args.key("why").map(|why| Cordon { why, drains, quarantine: false, until });
            Command::Cordon { machine, cordon }
        }
        "quarantine" => {
            let machine = MachineName::new(args.next("machine")?)?;
            let until = args.number("until")?.map(UnixMillis);
            let cordon = Cordon { why: "lost too often".into(), drains: false, quarantine: true, until };
            Command::Quarantine { machine, cordon, term }
        }
        "restart-server" => Command::Restart { server: ServerName::new(args.next("server")?)? },
        "pause" => {
            let server = ServerName::new(args.next("server")?)?;
            let until = args.number("until")?.map(UnixMillis);
            Command::Pause { server, pause: args.key("why").map(|why| Pause { why, until }) }
        }
        "confirm-dead" => Command::ConfirmDead {
            machine: MachineName::new(args.next("machine")?)?,
            by: args.key("by").unwrap_or_default(),
        },
        "policy" => {
            let until = args.number("until")?.map(UnixMillis);
            let maintenance = args.key("maintenance").map(|why| Pause { why, until });
            let if_version = args.number("if")?;
            let config_bytes_max = args.number("config-bytes-max")?.unwrap_or(0);
            let policy = Policy { maintenance, config_bytes_max, ..Policy::default() };
            Command::PutPolicy { policy: Box::new(policy), if_version }
        }
        "relocate" => {
            let server = ServerName::new(args.next("server")?)?;
            let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
            let machine = MachineName::new(args.next("machine")?)?;
            let to = Destination { machine, cause: Cause::Drained, back_to: None };
            Command::Relocate { server, token, to, term }
        }
        "suspect" | "trust" => {
            let suspected = args.name == "suspect";
            let machine = MachineName::new(args.next("machine")?)?;
            let current_session = state.machine(&machine).and_then(|machine| machine.session).unwrap_or_default();
            let session = args.number("session")?.map_or(current_session, SessionId);
            Command::Suspect { machine, session, suspected, term: args.number("term")?.map_or(term, Term) }
        }
        "prepare" => {
            let server = ServerName::new(args.next("server")?)?;
            let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
            Command::Prepare { server, token, machine: MachineName::new(args.next("machine")?)?, term }
        }
        "prepared" => {
            let server = ServerName::new(args.next("server")?)?;
            let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
            let machine = MachineName::new(args.next("machine")?)?;
            Command::ReportPrepared { machine, server, token, lacking: args.key("lacking").map(Into::into) }
        }
        "note-voters" => Command::NoteVoters { voters: vec![args.next("voter")?], why: "no word from n3".into(), term },
        "end-pauses" => Command::EndPauses { term },
        "prove-dead" => {
            let server = ServerName::new(args.next("server")?)?;
            let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
            Command::ProveDead { server, token, proof: FenceProof::Hook("n1".into()), term }
        }
        "remove-machine" => Command::RemoveMachine { machine: MachineName::new(args.next("machine")?)? },
        "server" => Command::PutServer {
            server: ServerName::new(args.next("server")?)?,
            if_version: args.number("if")?,
            spec: Box::new(spec(args)?),
        },
        "remove-server" => {
            Command::RemoveServer { server: ServerName::new(args.next("server")?)?, if_version: args.number("if")? }
        }
        "start" => Command::SetWanted { server: ServerName::new(args.next("server")?)?, wanted: Wanted::Running },
        "stop" => Command::SetWanted { server: ServerName::new(args.next("server")?)?, wanted: Wanted::Stopped },
        "move" => Command::Move {
            server: ServerName::new(args.next("server")?)?,
            to: MachineName::new(args.next("machine")?)?,
            rollback: args.flag("rollback"),
        },
        "assign" => Command::Assign(assign(args, state, term)?),
        "give-up" => {
            Command::GiveUp { server: ServerName::new(args.next("server")?)?, why: args.next("reason")?.into(), term }
        }
        "report" => report(args, state)?,
        "publish" => Command::Publish {
            author: args.key("author").unwrap_or_else(|| "ann".into()),
            message: args.key("message").unwrap_or_default(),
            sets: args.rest().iter().map(|text| publish(text)).collect::<ParseResult<_>>()?,
        },
        "remove-set" => Command::RemoveSet { set: SetName::new(args.next("set")?)? },
        "sync" => Command::ReportSync {
            machine: MachineName::new(args.next("machine")?)?,
            sets: args.rest().iter().map(|text| sync(text)).collect::<ParseResult<_>>()?,
        },
        "atomic" => {
            let mut conditions = Vec::new();
            while let Some(text) = args.key("if") {
                conditions.push(condition(&text)?);
            }
            let parse = |line: &String| {
                let mut args = Args::parse(line);
                let command = command(&mut args, state, current_term)?;
                args.finish()?;
                Ok(command)
            };
            Command::Atomic { conditions, commands: args.rest().iter().map(parse).collect::<ParseResult<_>>()? }
        }
        "settle" => {
            let server = ServerName::new(args.next("server")?)?;
            let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
            Command::Settle { server, token, fence: proof(args)?, term }
        }
        other => match super::sets::command(other, args, term)? {
            Some(command) => command,
            None => return Err(format!("unknown command: {other}").into()),
        },
    })
}

fn machine(args: &mut Args) -> ParseResult<OpenMachine> {
    let profile = MachineProfile {
        fence: level(args.key("fence").as_deref().unwrap_or("F2"))?,
        address: "127.0.0.1".into(),
        version: "1".into(),
        labels: args.key("label").map(|value| ("label".into(), value)).into_iter().collect(),
        capacity: None,
        start_slots: 0,
        watchdog_ms: None,
    };
    Ok(OpenMachine {
        machine: MachineName::new(args.next("machine")?)?,
        incarnation: Incarnation {
            boot_id: args.key("boot").map_or_else(|| "b1".into(), Into::into),
            instance: instance(args.key("run").as_deref().unwrap_or("1"))?,
        },
        profile,
        swept: args.flag("swept"),
        ttl_ms: args.time("ttl", 3000)?,
    })
}

/// Parses an instance number: `2` is the second run of an unnamed agent, `a.2` of the agent `a`.
fn instance(text: &str) -> ParseResult<u128> {
    let (agent, count) = text.split_once('.').unwrap_or(("", text));
    let agent = agent.bytes().fold(0, |agent, letter| agent << 8 | u128::from(letter));
    Ok(agent << 64 | count.parse::<u128>()?)
}

fn level(text: &str) -> ParseResult<FenceLevel> {
    Ok(match text {
        "F0" => FenceLevel::F0,
        "F1" => FenceLevel::F1,
        "F2" => FenceLevel::F2,
        other => return Err(format!("no level: {other}").into()),
    })
}

fn acquire(args: &mut Args) -> ParseResult<Acquire> {
    let mut meta = BTreeMap::new();
    if let Some(bytes) = args.number::<usize>("meta")? {
        meta.insert("k".to_owned(), "v".repeat(bytes - 1));
    }
    Ok(Acquire {
        lease: LeaseName::new(args.next("lease")?)?,
        session: SessionId(args.number("session")?.ok_or("session=")?),
        holder: args.key("holder").unwrap_or_default(),
        wait: args.flag("wait"),
        priority: args.number("priority")?.unwrap_or(0),
        lock_delay_ms: args.time("delay", 0)?,
        meta,
    })
}

fn spec(args: &mut Args) -> ParseResult<ServerSpec> {
    let candidates = args.key("candidates").unwrap_or_default();
    let names = candidates.split(',').filter(|name| !name.is_empty()).map(MachineName::new);
    let command = args.key("command").unwrap_or_else(|| "/bin/serve".into());
    Ok(ServerSpec {
        environment: args
            .number::<usize>("environment")?
            .map(|bytes| ("E".to_owned(), "x".repeat(bytes - 1)))
            .into_iter()
            .collect(),
        candidates: names.collect::<Result<_, _>>()?,
        start_timeout_ms: 30_000,
        stop_grace_ms: 10_000,
        priority: args.number("priority")?.unwrap_or(0),
        ..ServerSpec::new(command.split(' '))
    })
}

fn proof(args: &mut Args) -> ParseResult<Option<FenceProof>> {
    let Some(text) = args.key("proof") else { return Ok(None) };
    Ok(Some(match text.split_once(':') {
        None if text == "rebooted" => FenceProof::Rebooted,
        Some(("grace", time)) => FenceProof::Grace(millis(time)?),
        Some(("operator", name)) => FenceProof::Operator(name.into()),
        _ => return Err(format!("no proof: {text}").into()),
    }))
}

fn assign(args: &mut Args, state: &State, term: Term) -> ParseResult<Assign> {
    let server = ServerName::new(args.next("server")?)?;
    let machine = MachineName::new(args.next("machine")?)?;
    let current_session = state.machine(&machine).and_then(|machine| machine.session).unwrap_or_default();
    let last = state.server(&server).and_then(|server| server.last_token);
    Ok(Assign {
        server,
        machine,
        session: args.number("session")?.map_or(current_session, SessionId),
        after: args.number("after")?.map_or(last, |token| Some(FencingToken(token))),
        fence: proof(args)?,
        cause: match args.key("cause").as_deref() {
            None | Some("started") => Cause::Started,
            Some("lost") => Cause::MachineLost,
            Some("moved") => Cause::Moved,
            Some(other) => return Err(format!("no cause: {other}").into()),
        },
        term,
    })
}

fn report(args: &mut Args, state: &State) -> ParseResult<Command> {
    let server = ServerName::new(args.next("server")?)?;
    let token = args.number("token")?.map_or_else(|| token_of(state, &server), FencingToken);
    let restarts = args.number("restarts")?.unwrap_or(0);
    let reason = args.key("why");
    let text = reason.clone().unwrap_or_else(|| "exit 1".into());
    let status = |status| ServerReport::Status { status, restarts };
    let report = match args.next("status")?.as_str() {
        "starting" => status(ServerStatus::Starting { pid: 7 }),
        "running" => status(ServerStatus::Running { pid: 7 }),
        "unhealthy" => status(ServerStatus::Unhealthy { pid: 7, why: text.into() }),
        "stopping" => status(ServerStatus::Stopping),
        "crashed" => ServerReport::Crashed { restarts, why: text.into() },
        "absent" => ServerReport::Absent,
        "clients" => {
            let connection = |text: &String| -> ParseResult<Connection> {
                let (local, peer) = text.split_once('<').ok_or("local<peer")?;
                Ok(Connection { local: local.parse()?, peer: peer.parse()? })
            };
            ServerReport::Clients(args.rest().iter().map(connection).collect::<ParseResult<_>>()?)
        }
        "not-started" => ServerReport::NotStarted { why: text.into() },
        "dead" => {
            let certificate = Certificate {
                token: args.number("certificate")?.map_or(token, FencingToken),
                boot_id: "b1".into(),
                proven_at_boottime_ns: 99,
                exit: Exit::Signal(9),
            };
            ServerReport::Dead { certificate, failure: reason.map(Into::into) }
        }
        other => return Err(format!("no status: {other}").into()),
    };
    Ok(Command::ReportServer { server, token, report })
}

/// `app@0`: from parent 0; `app`: from whatever it is; `app@0:files:bytes`; `app:1:10:3/500`: with a delta of 500
/// bytes against version 3.
fn publish(text: &str) -> ParseResult<PublishSet> {
    let mut parts = text.split(':');
    let name = parts.next().unwrap_or_default();
    let (name, parent) = name.split_once('@').map_or((name, None), |(name, parent)| (name, Some(parent)));
    Ok(PublishSet {
        set: SetName::new(name)?,
        parent: parent.map(str::parse).transpose()?,
        manifest: Digest([7; 32]),
        files: parts.next().map_or(Ok(1), str::parse)?,
        bytes: parts.next().map_or(Ok(10), str::parse)?,
        delta: parts.next().map(delta).transpose()?,
    })
}

fn delta(text: &str) -> ParseResult<InlineDelta> {
    let (base, size) = text.split_once('/').ok_or("BASE/BYTES")?;
    Ok(InlineDelta { base: base.parse()?, bytes: vec![5; size.parse()?].into() })
}

/// `app:3:applied`.
fn sync(text: &str) -> ParseResult<(SetName, u64, SyncState)> {
    let mut parts = text.split(':');
    let set = SetName::new(parts.next().unwrap_or_default())?;
    let applied = parts.next().ok_or("SET:VERSION:STATE")?.parse()?;
    let state = match parts.next() {
        None | Some("applied") => SyncState::Applied,
        Some("behind") => SyncState::Behind,
        Some("rejected") => SyncState::Rejected { version: applied + 1, why: "the check said no".into() },
        Some(other) => return Err(format!("no state: {other}").into()),
    };
    Ok((set, applied, state))
}

fn condition(text: &str) -> ParseResult<Condition> {
    let args: Vec<_> = text.split_whitespace().collect();
    Ok(match args.as_slice() {
        ["fence", lease, token] => {
            Condition::Fence { lease: LeaseName::new(*lease)?, token: FencingToken(token.parse()?) }
        }
        ["free", lease] => Condition::LeaseFree(LeaseName::new(*lease)?),
        ["server", name, version] => Condition::Server(ServerName::new(*name)?, version.parse()?),
        ["set", name, version] => Condition::Set(SetName::new(*name)?, version.parse()?),
        ["machine", name, revision] => Condition::Machine(MachineName::new(*name)?, Revision(revision.parse()?)),
        _ => return Err(format!("no condition: {text}").into()),
    })
}
