//! The child process that renders a version's templates, and the member's client for it.
//!
//! Invariants:
//! - A template that exhausts memory, stack or CPU time kills the child, not the agent.
//! - Secrets pass only through pipes and never reach a core file.
//! - A busy child exits as soon as its result is no longer awaited. Every child exits when the agent dies.
//! - A child that serves several renders gets a new scope and a new CPU limit for each.
//! - An exit that no template caused is a retryable error.
//!
//! The pipe protocol is unversioned because both ends are the same binary.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{
    BufReader, PipeReader, PipeWriter, Read, Write, {self},
};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitCode, ExitStatus, Stdio};
use std::sync::Arc;

use leaseward_state::config::{InputReads, TemplateInputs};
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal, getrlimit, set_dumpable_behavior, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::context::Scope;
use super::include::{Files, Includes};
use super::{Facts, parse, reads, render_template, vars};
use crate::error::{Error, Result};
use crate::limits::{TEMPLATE_INCLUDES_MAX, TEMPLATE_MEMORY_BYTES, TEMPLATE_STACK_BYTES, TEMPLATES_PROCESSOR_SECONDS};

/// The first argument with which the `leaseward` binary runs [`main`].
pub const WORD: &str = "fill-in";

/// The exit code of a renderer whose engine panicked.
const PANICKED: u8 = 101;

/// The template renderer: a program that runs [`main`] from the same build.
#[derive(Debug, Clone)]
pub struct Filler {
    /// The program.
    pub exe: PathBuf,
    /// The arguments that make the program run [`main`].
    pub arguments: Vec<OsString>,
}

impl Filler {
    /// Returns the running program with [`WORD`]. This works even after its file has been replaced.
    #[must_use]
    pub fn this_program() -> Self {
        Self { exe: "/proc/self/exe".into(), arguments: vec![WORD.into()] }
    }

    /// Returns the renderer with a lifeline pipe. The caller holds the write end for as long as it needs the renderer.
    pub(crate) fn with_lifeline(&self) -> Result<(RendererHandle, PipeWriter)> {
        let (lifeline, held) = io::pipe().map_err(|error| Error::io("create a pipe for", &self.exe, error))?;
        Ok((RendererHandle { renderer: self.clone(), lifeline, idle: Cell::new(None) }, held))
    }
}

/// A renderer that exits when its lifeline pipe closes. The pipe replaces its standard error, so it cannot write there.
pub(crate) struct RendererHandle {
    renderer: Filler,
    lifeline: PipeReader,
    /// The process, between two templates.
    idle: Cell<Option<RendererProcess>>,
}

/// The message types on the pipes. The member sends the scope, then each template after its includes. The renderer
/// replies to each with its reads and the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Scope,
    Reads,
    Includes,
    MissingIncludes,
    Template,
    Secret,
    Rendered,
    Refused,
    Check,
    CheckSecret,
}

impl Kind {
    const ALL: [Self; 10] = [
        Self::Scope,
        Self::Reads,
        Self::Includes,
        Self::MissingIncludes,
        Self::Template,
        Self::Secret,
        Self::Rendered,
        Self::Refused,
        Self::Check,
        Self::CheckSecret,
    ];
}

pub(super) fn send(to: &mut impl Write, kind: Kind, bytes: &[u8]) -> io::Result<()> {
    let [a, b, c, d] = u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes();
    to.write_all(&[kind as u8, a, b, c, d])?;
    to.write_all(bytes)?;
    to.flush()
}

/// Receives one message. Calls `on_length` with its length before allocating the buffer.
pub(super) fn receive(from: &mut impl Read, on_length: impl Fn(u64) -> io::Result<()>) -> io::Result<(Kind, Vec<u8>)> {
    let mut head = [0; 5];
    from.read_exact(&mut head)?;
    let [kind, length @ ..] = head;
    let kind = *Kind::ALL.get(usize::from(kind)).ok_or(io::ErrorKind::InvalidData)?;
    let length = u32::from_le_bytes(length);
    on_length(length.into())?;
    let mut bytes = vec![0; length as usize];
    from.read_exact(&mut bytes)?;
    Ok((kind, bytes))
}

/// The outcome of one render.
enum RenderOutcome {
    Rendered(Vec<u8>),
    Refused(String),
    /// The template includes these paths, which it was not given.
    MissingIncludes(BTreeSet<String>),
}

/// Renders once. What a discarded render has read counts too, because it may have chosen the paths.
fn render_once(
    template: &[u8],
    includes: &Arc<Includes>,
    scope: &Scope,
    is_secret: bool,
    read: &mut InputReads,
) -> RenderOutcome {
    let rendered = render_template(template, includes, scope, is_secret, read);
    match includes.missing() {
        paths if paths.is_empty() => rendered.map_or_else(RenderOutcome::Refused, RenderOutcome::Rendered),
        paths => RenderOutcome::MissingIncludes(paths),
    }
}

/// The rendering of one version's templates: in a renderer process, started on first use, or else in this process.
pub(crate) struct RenderSession<'a> {
    scope: Scope,
    read: Option<&'a mut InputReads>,
    renderer: Option<&'a RendererHandle>,
    /// Whether the renderer has received this scope.
    is_scope_sent: bool,
}

impl<'a> RenderSession<'a> {
    pub(crate) fn new(facts: &'a Facts, renderer: Option<&'a RendererHandle>) -> Self {
        Self { scope: Scope { facts: facts.clone(), ..Scope::default() }, read: None, renderer, is_scope_sent: false }
    }

    /// Sets what templates see of the cluster.
    pub(crate) fn with_inputs(mut self, inputs: Arc<TemplateInputs>) -> Self {
        self.scope.inputs = inputs;
        self
    }

    /// Adds what templates read of the cluster to `read`.
    pub(crate) fn recording(self, read: &'a mut InputReads) -> Self {
        Self { read: Some(read), ..self }
    }

    /// Takes this machine's variables from the set's file. Call it before the first template.
    pub(crate) fn set_vars(&mut self, file: &[u8], is_secret: bool) -> Result<()> {
        let resolved = vars::resolve(file, &self.scope.facts, is_secret);
        self.scope.vars = resolved.map_err(|reason| Error::unusable(vars::VARS, reason))?;
        self.scope.has_secret_vars = is_secret;
        Ok(())
    }

    /// Renders a template. `load` returns the text of a file of the set, if it exists. Blocks.
    ///
    /// # Errors
    /// [`Error::Unusable`] if the template is at fault; [`Error::Io`] if the renderer cannot be started or was killed.
    pub(crate) fn render_template(
        &mut self,
        path: &str,
        template: &[u8],
        is_secret: bool,
        mut load: impl FnMut(&str) -> Result<Option<String>>,
    ) -> Result<Vec<u8>> {
        let (mut files, mut unrecorded) = (Files::new(), InputReads::default());
        let reason = loop {
            let outcome = match self.renderer {
                None => {
                    let read = self.read.as_deref_mut().unwrap_or(&mut unrecorded);
                    render_once(template, &Includes::new(path.to_owned(), files.clone()), &self.scope, is_secret, read)
                }
                Some(renderer) => {
                    let kind = if is_secret { Kind::Secret } else { Kind::Template };
                    let outcome = self.request(renderer, (path, &files), template, kind);
                    outcome.map_err(|error| Error::io("render template", path, error))?
                }
            };

            match outcome {
                RenderOutcome::Rendered(file) => return Ok(file),
                RenderOutcome::Refused(reason) => break reason,
                RenderOutcome::MissingIncludes(paths) if files.len() + paths.len() > TEMPLATE_INCLUDES_MAX => {
                    break format!("it includes more than {TEMPLATE_INCLUDES_MAX} paths");
                }
                RenderOutcome::MissingIncludes(paths) => {
                    for path in paths {
                        files.insert(path.clone(), load(&path)?);
                    }
                }
            }
        };
        Err(Error::unusable(path, format!("cannot render the template: {reason}")))
    }

    /// Returns the syntax error of a template, if it has one. Blocks.
    pub(super) fn check(&mut self, template: &[u8], is_secret: bool) -> io::Result<Option<String>> {
        let Some(renderer) = self.renderer else { return Ok(parse(template, is_secret).err()) };
        let kind = if is_secret { Kind::CheckSecret } else { Kind::Check };
        let RenderOutcome::Refused(reason) = self.request(renderer, ("", &Files::new()), template, kind)? else {
            return Ok(None);
        };
        Ok(Some(reason))
    }

    fn request(
        &mut self,
        renderer: &RendererHandle,
        includes: (&str, &Files),
        template: &[u8],
        kind: Kind,
    ) -> io::Result<RenderOutcome> {
        let mut idle = renderer.idle.take();
        if !std::mem::replace(&mut self.is_scope_sent, true) {
            // The idle process may have been killed since the last render.
            idle = idle.and_then(|running| running.with_scope(&self.scope).ok());
        }
        let mut running = idle.map_or_else(|| RendererProcess::start(renderer, &self.scope), Ok)?;

        let mut sent = send(&mut running.input, Kind::Includes, &serde_json::to_vec(&includes)?)
            .and_then(|()| send(&mut running.input, kind, template));
        let outcome = loop {
            sent = match sent.and_then(|()| receive(&mut running.output, |_| Ok(()))) {
                Ok((Kind::Reads, more)) => {
                    if let Some(read) = &mut self.read {
                        reads::add(read, &serde_json::from_slice(&more)?);
                    }
                    Ok(())
                }
                Ok((Kind::Rendered, file)) => break RenderOutcome::Rendered(file),
                Ok((Kind::MissingIncludes, paths)) => {
                    break RenderOutcome::MissingIncludes(serde_json::from_slice(&paths)?);
                }
                Ok((_, reason)) => break RenderOutcome::Refused(String::from_utf8_lossy(&reason).into_owned()),
                Err(_) => return explain_exit(running.end()?).map(RenderOutcome::Refused),
            };
        };

        renderer.idle.set(Some(running));
        Ok(outcome)
    }
}

/// Explains how a template caused the renderer's exit status. Fails if no template can have caused it.
fn explain_exit(status: ExitStatus) -> io::Result<String> {
    match status.signal().and_then(Signal::from_named_raw) {
        Some(Signal::XCPU) => {
            Ok(format!("timed out: a version's templates may use {TEMPLATES_PROCESSOR_SECONDS} s of CPU time"))
        }
        // Rust aborts when memory is refused and when a stack is full.
        Some(Signal::ABORT | Signal::SEGV) => Ok(format!(
            "rendering needs more than {} MiB of memory, or is nested too deeply",
            TEMPLATE_MEMORY_BYTES >> 20
        )),
        _ if status.code() == Some(PANICKED.into()) => Ok("the template engine panicked".to_owned()),
        _ => Err(io::Error::other(format!("the renderer process ended unexpectedly: {status}"))),
    }
}

/// A running renderer process, killed on drop.
struct RendererProcess {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl RendererProcess {
    fn start(RendererHandle { renderer, lifeline, .. }: &RendererHandle, scope: &Scope) -> io::Result<Self> {
        let mut command = Command::new(&renderer.exe);
        command.arg0("leaseward").args(&renderer.arguments).env_clear().process_group(0);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(lifeline.try_clone()?).spawn()?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        Self { child, input, output: BufReader::new(output) }.with_scope(scope)
    }

    fn with_scope(mut self, scope: &Scope) -> io::Result<Self> {
        send(&mut self.input, Kind::Scope, &scope.encode()?)?;
        Ok(self)
    }

    /// Kills the process and returns its exit status. A process that has already died keeps its original status.
    fn end(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for RendererProcess {
    fn drop(&mut self) {
        // This fails only if the child is already gone.
        self.end().ok();
    }
}

/// Renders templates from standard input until it closes. Call this only in a dedicated process, because it lowers the
/// process's limits.
pub fn main() -> ExitCode {
    // Use a fixed stack size, so that all members agree on which templates nest too deeply.
    let serving = confine().and_then(|()| std::thread::Builder::new().stack_size(TEMPLATE_STACK_BYTES).spawn(serve));
    match serving.map(std::thread::JoinHandle::join) {
        Ok(Ok(Err(error))) if error.kind() == io::ErrorKind::UnexpectedEof => ExitCode::SUCCESS,
        Ok(Err(_)) => ExitCode::from(PANICKED),
        _ => ExitCode::FAILURE,
    }
}

fn confine() -> io::Result<()> {
    // Make the OOM killer pick this process first. Without `/proc`, it keeps the default score.
    std::fs::write("/proc/self/oom_score_adj", "1000").ok();
    std::thread::Builder::new().spawn(|| {
        // No data is ever sent: the read returns when the lifeline closes.
        rustix::io::retry_on_intr(|| rustix::io::read(io::stderr(), &mut [0])).ok();
        std::process::exit(1);
    })?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    limit(Resource::Core, 0)
}

fn limit(resource: Resource, to: u64) -> io::Result<()> {
    let maximum = getrlimit(resource).maximum;
    Ok(setrlimit(resource, Rlimit { current: Some(to.min(maximum.unwrap_or(to))), maximum })?)
}

fn serve() -> io::Result<()> {
    let (mut input, mut output) = (io::stdin().lock(), io::stdout().lock());
    let (mut scope, mut includes) = (Scope::default(), Arc::default());

    loop {
        // Allow memory for the template and its output, whose buffer may be twice its size and is copied as it grows.
        let (kind, bytes) = receive(&mut input, |length| limit(Resource::Data, TEMPLATE_MEMORY_BYTES + 4 * length))?;

        match kind {
            Kind::Scope => {
                // The limit counts the process's whole life, so each scope's budget starts from the time used so far.
                let used = clock_gettime(ClockId::ProcessCPUTime).tv_sec.unsigned_abs();
                limit(Resource::Cpu, used + TEMPLATES_PROCESSOR_SECONDS)?;
                scope = Scope::decode(&bytes)?;
            }
            Kind::Includes => {
                let (path, files) = serde_json::from_slice(&bytes)?;
                includes = Includes::new(path, files);
            }
            Kind::Template | Kind::Secret => {
                let mut read = InputReads::default();
                let rendered = render_once(&bytes, &includes, &scope, kind == Kind::Secret, &mut read);

                // The reads go first, because the member stops receiving at the result.
                send(&mut output, Kind::Reads, &serde_json::to_vec(&read)?)?;
                match rendered {
                    RenderOutcome::Rendered(file) => send(&mut output, Kind::Rendered, &file)?,
                    RenderOutcome::MissingIncludes(paths) => {
                        send(&mut output, Kind::MissingIncludes, &serde_json::to_vec(&paths)?)?;
                    }
                    RenderOutcome::Refused(reason) => send(&mut output, Kind::Refused, reason.as_bytes())?,
                }
            }
            Kind::Check | Kind::CheckSecret => match parse(&bytes, kind == Kind::CheckSecret) {
                Ok(()) => send(&mut output, Kind::Rendered, &[])?,
                Err(reason) => send(&mut output, Kind::Refused, reason.as_bytes())?,
            },
            Kind::Reads | Kind::MissingIncludes | Kind::Rendered | Kind::Refused => {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renderer_exit_that_no_template_caused_is_retryable() {
        let facts = Facts::default();
        for (exe, script) in [("/bin/sh", "kill -KILL $$"), ("/bin/sh", "exit 1"), ("/no/such/program", "")] {
            let renderer = Filler { exe: exe.into(), arguments: vec!["-c".into(), script.into()] };
            let (renderer, _held) = renderer.with_lifeline().unwrap();
            let error = RenderSession::new(&facts, Some(&renderer))
                .render_template("a.tmpl", b"x", false, |_| Ok(None))
                .unwrap_err();
            assert!(error.is_retryable(), "{script}: {error}");
        }
    }
}
