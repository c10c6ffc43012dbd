//! The processes of a stop that read another's output, such as `tee` in `program | tee`.
//!
//! A reader that exits first kills its writer with SIGPIPE, in the middle of the writer's shutdown. So its signal waits
//! until the writers have exited, and it has had time to read the rest.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::unistd::Pid;

use crate::limits::BACKGROUND_TIMEOUT;
use crate::os::clock::BootInstant;
use crate::os::family::Descendant;

/// The readers, by their ID.
pub(super) struct Readers(BTreeMap<Pid, Reader>);

struct Reader {
    input: PathBuf,
    /// When the wait ends. It is set while no writer is left.
    until: Option<BootInstant>,
}

impl Readers {
    /// Finds the readers. Call it before the first signal, while their writers are alive.
    pub(super) fn find(processes: &[Descendant]) -> Self {
        let mut readers = BTreeMap::new();
        for process in processes {
            // A path counts too, because it may be a FIFO. Looking at the file could wait for a stalled disk.
            let input = descriptor(process, 0).filter(|input| !input.starts_with("/dev"));
            readers.extend(input.map(|input| (process.pid, Reader { input, until: None })));
        }
        if !readers.is_empty() {
            let outputs = outputs(processes);
            readers.retain(|_, reader| outputs.contains(&reader.input));
        }
        Self(readers)
    }

    /// Notes which readers still have a writer among `stopping`. Returns when the next wait ends, if that is known.
    pub(super) fn advance(&mut self, stopping: &[Descendant], now: BootInstant) -> Option<BootInstant> {
        let outputs = if self.0.is_empty() { Vec::new() } else { outputs(stopping) };
        for reader in self.0.values_mut() {
            let has_writer = outputs.contains(&reader.input);
            reader.until = (!has_writer).then(|| reader.until.unwrap_or(now + BACKGROUND_TIMEOUT));
        }
        self.0.values().filter_map(|reader| reader.until).filter(|until| *until > now).min()
    }

    /// Returns whether the process is a reader whose signal must still wait.
    pub(super) fn is_waiting(&self, process: &Descendant) -> bool {
        self.0.get(&process.pid).is_some_and(|reader| reader.until.is_none_or(|until| until > BootInstant::now()))
    }
}

/// Returns the standard output and error of the processes, except what a process also has as its input.
fn outputs(processes: &[Descendant]) -> Vec<PathBuf> {
    let of = |process| {
        let input = descriptor(process, 0);
        let outputs = [descriptor(process, 1), descriptor(process, 2)].into_iter().flatten();
        outputs.filter(move |output| input.as_ref() != Some(output))
    };
    processes.iter().flat_map(of).collect()
}

fn descriptor(process: &Descendant, number: u8) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{}/fd/{number}", process.listed)).ok()
}
