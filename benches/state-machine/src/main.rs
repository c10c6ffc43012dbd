//! Measures the state machine alone: decode, apply, digest and publish (`benches/README.md` gives the method).
//!
//! It prints one line of JSON. To count instructions, it runs itself again under callgrind.

mod allocator;
mod workload;

use std::error::Error;
use std::io::ErrorKind;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_raft::apply_encoded;
use leaseward_raft::consensus::state_machine::StateMachine;
use leaseward_raft::storage::snapshot::Snapshots;
use leaseward_raft::storage::store::{AppliedPosition, MemoryStore};
use leaseward_state::{Reply, State};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::workload::{Operation, Workload};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Each row's name, operation and batch size.
const ROWS: [(&str, Operation, usize); 10] = [
    ("acquire-1", Operation::Acquire, 1),
    ("acquire-64", Operation::Acquire, 64),
    ("release-1", Operation::Release, 1),
    ("release-64", Operation::Release, 64),
    ("put-1", Operation::Put, 1),
    ("put-64", Operation::Put, 64),
    ("conditional-put-1", Operation::ConditionalPut, 1),
    ("conditional-put-64", Operation::ConditionalPut, 64),
    ("delete-1", Operation::Delete, 1),
    ("delete-64", Operation::Delete, 64),
];

/// The commands of each row.
const COMMANDS: usize = 2_048;

/// The argument of the second run.
const UNDER_CALLGRIND: &str = "--under-callgrind";

fn main() -> Result<()> {
    let is_traced = std::env::args().any(|argument| argument == UNDER_CALLGRIND);
    let mut line = run_rows(is_traced)?;
    if !is_traced {
        add_instructions(&mut line)?;
        println!("{line}");
    }
    Ok(())
}

/// Returns the time and the allocations of one command in each row.
fn run_rows(is_traced: bool) -> Result<Value> {
    let (runtime, dir) = (Builder::new_current_thread().build()?, tempfile::tempdir()?);
    let (snapshots, store) = (Snapshots::open(dir.path(), 1)?, Box::new(MemoryStore::default()));
    let (mut machine, _published, _) =
        StateMachine::new(State::default(), AppliedPosition::default(), snapshots, None, store);
    let (mut workload, history) = Workload::new();
    apply(&runtime, &mut machine, &history);

    let rows = ROWS.map(|(name, operation, batch)| (name, workload.entries(operation, COMMANDS, batch)));
    if is_traced {
        start_tracing()?;
    }
    let mut line = json!({ "bench": "state-machine" });
    for (name, entries) in rows {
        let (took, allocations) = measure(&runtime, &mut machine, &entries);
        let per_command = |total: f64| (total / COMMANDS as f64 * 10.0).round() / 10.0;
        line[name] =
            json!({ "us": per_command(took.as_secs_f64() * 1e6), "allocations": per_command(allocations as f64) });
    }
    Ok(line)
}

/// callgrind counts the instructions of this function, by name.
#[inline(never)]
fn measure(runtime: &Runtime, machine: &mut StateMachine, entries: &[Vec<u8>]) -> (Duration, u64) {
    let (began, before) = (Instant::now(), allocator::count());
    apply(runtime, machine, entries);
    (began.elapsed(), allocator::count() - before)
}

fn apply(runtime: &Runtime, machine: &mut StateMachine, entries: &[Vec<u8>]) {
    runtime.block_on(async {
        for entry in entries {
            for (_, reply) in apply_encoded(machine, entry).await.replies {
                assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
            }
        }
    });
}

/// Tracing starts after the state is filled, which would take minutes under it.
fn start_tracing() -> Result<()> {
    let mut request = Command::new("vgdb");
    request.arg(format!("--pid={}", std::process::id())).args(["--max-invoke-ms=0", "instrumentation", "on"]);
    let mut request = request.stderr(Stdio::null()).spawn()?;
    // valgrind reads the request only while this process runs, so the wait must not block.
    while request.try_wait()?.is_none() {}
    Ok(())
}

/// Leaves each row's profile beside this program, as `NAME.callgrind.ROW`.
fn add_instructions(line: &mut Value) -> Result<()> {
    let (program, function) = (std::env::current_exe()?, concat!(module_path!(), "::measure"));
    let profile = format!("{}.callgrind", program.display());
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=callgrind", "--instr-atstart=no", &format!("--callgrind-out-file={profile}")]);
    valgrind.args([format!("--toggle-collect={function}"), format!("--dump-after={function}")]);
    match valgrind.arg(program).arg(UNDER_CALLGRIND).status() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            line["left_out"] = json!("counting instructions needs valgrind");
            return Ok(());
        }
        status => status?.success().ok_or("the run under valgrind failed")?,
    }

    for (number, (name, ..)) in (1..).zip(ROWS) {
        let text = std::fs::read_to_string(format!("{profile}.{number}"))?;
        let total = text.lines().find_map(|line| line.strip_prefix("totals: ")).ok_or("the profile has no total")?;
        line[name]["instructions"] = json!(total.parse::<usize>()? / COMMANDS);
    }
    Ok(())
}
