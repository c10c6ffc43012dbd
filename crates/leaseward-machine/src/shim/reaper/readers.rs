//! The processes of a stop that read another's output, such as `tee` in `program | tee`.
//!
//! A reader that exits first kills its writer with SIGPIPE, in the middle of the writer's shutdown. So its signal waits
//! until the writers have exited, and it has had time to read the rest.
//!
//! Invariant: every scan looks for further readers. One look can miss a pipe, because a shell redirects its descriptors
//! for a moment, and the stages of a new pipeline connect theirs one by one.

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
        let mut readers = Self(BTreeMap::new());
        readers.advance(processes, BootInstant::now());
        readers
    }

    /// Notes which readers have a writer among `stopping`. Returns when the next wait ends, if that is known.
    pub(super) fn advance(&mut self, stopping: &[Descendant], now: BootInstant) -> Option<BootInstant> {
        // A path counts too, because it may be a FIFO. Looking at the file could wait for a stalled disk.
        let input = |process: &Descendant| Some((process.pid, descriptor(process, 0)?));
        let inputs: Vec<_> =
            stopping.iter().filter_map(input).filter(|(_, input)| !input.starts_with("/dev")).collect();
        let outputs = if self.0.is_empty() && inputs.is_empty() { Vec::new() } else { outputs(stopping) };
        let found = inputs.into_iter().filter(|(_, input)| outputs.contains(input));
        self.0.extend(found.map(|(pid, input)| (pid, Reader { input, until: None })));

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

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[test]
    fn reader_is_found_once_its_writer_has_its_output_back() {
        let script = "{ echo >&2; read _; } >/dev/null; read _";
        let mut writer = Command::new("sh");
        let writer = writer.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut writer = writer.spawn().unwrap();
        let mut reader = Command::new("cat").stdin(writer.stdout.take().unwrap()).spawn().unwrap();
        let describe = |child: &Child| Descendant {
            listed: child.id(),
            pid: Pid::from_raw(child.id().cast_signed()),
            parent: std::process::id(),
            is_child: true,
        };
        let (processes, mut progress) = ([describe(&writer), describe(&reader)], writer.stderr.take().unwrap());

        progress.read_exact(&mut [0]).unwrap();
        let mut readers = Readers::find(&processes);
        assert!(!readers.is_waiting(&processes[1]));
        writer.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
        let deadline = BootInstant::now() + 60 * BACKGROUND_TIMEOUT;
        while !readers.is_waiting(&processes[1]) {
            assert!(BootInstant::now() < deadline, "the reader was not found");
            readers.advance(&processes, BootInstant::now());
            std::thread::yield_now();
        }
        writer.wait().unwrap();
        reader.wait().unwrap();
    }
}
