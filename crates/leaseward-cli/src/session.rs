//! Shared context of client commands: the API client, the output format, watching, waiting and confirmation prompts.

use std::future::Future;
use std::io::{IsTerminal, stdin, stdout};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leaseward_state::Code;
use serde_json::Value;

use crate::api::Api;
use crate::api::target::Target;
use crate::args::Global;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note};

/// The duration of one long poll for events.
const EVENTS_WITHIN: Duration = Duration::from_secs(30);

/// The refresh interval for output that changes without events.
const REFRESH_EACH: Duration = Duration::from_secs(1);

/// The retry interval while the cluster is unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(300);

/// A command's part in a watch or a wait. It is boxed, so that those loops are compiled once.
type Step<'a, T> = LocalBoxFuture<'a, Result<T, Diagnostic>>;

/// What a command waits for.
trait Condition {
    fn holds(&mut self) -> Step<'_, bool>;
}

impl<F: AsyncFnMut() -> Result<bool, Diagnostic>> Condition for F {
    fn holds(&mut self) -> Step<'_, bool> {
        Box::pin(self())
    }
}

/// Whether watched output changes only with events, or also between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshMode {
    WithEvents,
    ByItself,
}

/// The API client and global options of one command invocation.
pub(crate) struct Session {
    pub(crate) api: Api,
    pub(crate) output: Output,
    pub(crate) global: Global,
}

/// Returns the name of the user who runs the command.
pub(crate) fn person() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).unwrap_or_else(|_| "root".into());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{user}@{host}")
}

/// Returns whether an error is transient, so that a retry may succeed soon.
fn passes(error: &Diagnostic) -> bool {
    matches!(
        Code::parse(&error.code),
        Some(Code::Unavailable | Code::OutcomeUnknown | Code::Overloaded | Code::TooStale)
    )
}

/// Tracks transient errors in a command that runs until interrupted, so that each is printed once and not per retry.
#[derive(Debug, Default)]
pub(crate) struct RetryState(Option<String>);

impl RetryState {
    /// Handles a result. After a transient error, waits for the retry interval and returns `None`.
    pub(crate) async fn pass<T>(&mut self, answer: Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
        match answer {
            Ok(answer) => {
                self.0 = None;
                Ok(Some(answer))
            }
            Err(error) if passes(&error) => {
                if self.0.as_ref() != Some(&error.code) {
                    printer::error(&error);
                    note!("Retrying until the cluster responds.");
                    self.0 = Some(error.code);
                }
                tokio::time::sleep(RETRY_AFTER).await;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl Session {
    /// Builds a session from the global flags.
    pub(crate) fn new(global: Global) -> Result<Self, Diagnostic> {
        let target = Target::resolve(&global)?;
        let output = Output::parse(&global.output)?;
        let dry_run = global.dry_run.then(|| output.clone());
        let api = Api::new(&target).consistency(&global.consistency).dry_run(dry_run);
        Ok(Self { api, output, global })
    }

    /// Returns a session whose waits are longer by `extra`, unless the user set a timeout. Requests keep their limit.
    pub(crate) async fn extended(&self, extra: impl Future<Output = Duration>) -> Self {
        let mut global = self.global.clone();
        if !global.is_timeout_given && !global.no_wait {
            global.timeout = global.timeout.saturating_add(extra.await);
        }
        Self { api: self.api.clone(), output: self.output.clone(), global }
    }

    /// Shows something once, or again after every change with `--watch`.
    pub(crate) async fn show<F>(&self, mut once: impl FnMut() -> F) -> Result<(), Diagnostic>
    where
        F: Future<Output = Result<(), Diagnostic>>,
    {
        self.watch(&mut || {
            let shown = once();
            Box::pin(async { shown.await.map(|()| RefreshMode::WithEvents) })
        })
        .await
    }

    /// As [`Self::show`], for output that may change without an event. `once` returns whether it can at present.
    pub(crate) async fn show_moving<F>(&self, mut once: impl FnMut() -> F) -> Result<(), Diagnostic>
    where
        F: Future<Output = Result<RefreshMode, Diagnostic>>,
    {
        self.watch(&mut || Box::pin(once())).await
    }

    async fn watch<'a>(&self, once: &mut dyn FnMut() -> Step<'a, RefreshMode>) -> Result<(), Diagnostic> {
        if !self.global.watch {
            return once().await.map(drop);
        }
        // A watch is needed most while the cluster is unavailable, so it survives transient errors.
        let mut trouble = RetryState::default();
        loop {
            let shown = async {
                let after = self.revision().await?;
                if self.repaints() {
                    printer::bytes(b"\x1b[H\x1b[2J");
                }
                Ok((after, once().await?))
            };
            let Some((after, moves)) = trouble.pass(shown.await).await? else { continue };
            let again = match moves {
                RefreshMode::WithEvents => EVENTS_WITHIN,
                RefreshMode::ByItself => REFRESH_EACH,
            };
            let changed = self.changed_within(after, again).await;
            trouble.pass(changed).await?;
        }
    }

    /// Returns whether the screen is cleared before each refresh.
    pub(crate) fn repaints(&self) -> bool {
        stdout().is_terminal() && self.output != Output::JsonLines
    }

    /// Returns the newest revision.
    pub(crate) async fn revision(&self) -> Result<u64, Diagnostic> {
        let status: Value = self.api.get("/v1/cluster").await?;
        Ok(status["revision"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    /// Waits for an event after a revision, for at most `within`.
    async fn changed_within(&self, after: u64, within: Duration) -> Result<(), Diagnostic> {
        match self.api.events_after(after, within).await {
            // So many events have happened that some were compacted.
            Err(error) if error.code == Code::Compacted => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Waits up to `--timeout` until `holds` returns true. `what` completes the error "timed out after … waiting for".
    ///
    /// Checks again after every event, while the cluster is unavailable, and once a second: some changes, such as a
    /// voter regaining free space or receiving all content, produce no event.
    pub(crate) async fn until(
        &self,
        what: &str,
        holds: impl AsyncFnMut() -> Result<bool, Diagnostic>,
    ) -> Result<(), Diagnostic> {
        self.until_within(self.global.timeout, what, holds).await
    }

    /// As [`Session::until`], with part of the timeout already used.
    pub(crate) async fn until_within(
        &self,
        left: Duration,
        what: &str,
        mut holds: impl AsyncFnMut() -> Result<bool, Diagnostic>,
    ) -> Result<(), Diagnostic> {
        self.wait_for(left, what, &mut holds).await
    }

    async fn wait_for(&self, left: Duration, what: &str, condition: &mut dyn Condition) -> Result<(), Diagnostic> {
        // In the remainder of a wait, a missing response does not show that the cluster is down.
        let mut unanswered = (left >= self.global.timeout).then(|| "the cluster did not respond".to_owned());
        let comes_true = async {
            loop {
                let looked = async {
                    let after = self.revision().await?;
                    Ok((after, condition.holds().await?))
                };
                let is_calm = match looked.await {
                    Ok((_, true)) => return Ok(()),
                    Ok((after, false)) => {
                        unanswered = None;
                        self.changed_within(after, REFRESH_EACH).await.is_ok()
                    }
                    Err(error) if passes(&error) => {
                        unanswered = Some(format!("the cluster is unavailable: {}: {}", error.code, error.what()));
                        false
                    }
                    Err(error) => return Err(error),
                };
                if !is_calm {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        };
        if let Ok(outcome) = tokio::time::timeout(left, comes_true).await {
            return outcome;
        }
        let late =
            Diagnostic::new(Code::TimedOut, format!("timed out after {:?} waiting for {what}", self.global.timeout))
                .hint(format!("--timeout {}m      wait longer", self.global.timeout.as_secs().div_ceil(30).max(1)));
        Err(match unanswered {
            Some(why) => late.why(why),
            None => late,
        })
    }

    /// Asks the user to type a name before an irreversible action. Without a terminal, the name must have been given.
    pub(crate) fn typed(&self, what: &str, name: &str, given: Option<String>) -> Result<String, Diagnostic> {
        let typed = match given {
            Some(given) => given,
            None if stdin().is_terminal() => {
                note!("{what}");
                printer::ask("Type the name to confirm: ");
                let mut answer = String::new();
                stdin().read_line(&mut answer).ok();
                answer.trim().to_owned()
            }
            None => {
                return Err(Diagnostic::new(
                    Code::BadValue,
                    format!("confirmation required, but stdin is not a terminal. {what}"),
                )
                .hint(format!("--confirm {name}      confirm without a prompt")));
            }
        };
        if typed == name {
            return Ok(typed);
        }
        Err(Diagnostic::new(Code::BadValue, format!("cancelled: `{typed}` does not match {name}")))
    }

    /// Asks on a terminal, refuses elsewhere without `--yes`.
    pub(crate) fn confirm(&self, what: &str) -> Result<(), Diagnostic> {
        if self.global.yes || self.api.is_dry_run() {
            return Ok(());
        }
        if !stdin().is_terminal() {
            return Err(Diagnostic::new(
                Code::BadValue,
                format!("confirmation required, but stdin is not a terminal. {what}"),
            )
            .hint("--yes      confirm without a prompt"));
        }
        ask_to_continue(what)
    }
}

/// Asks on the terminal whether to go on.
pub(crate) fn ask_to_continue(what: &str) -> Result<(), Diagnostic> {
    note!("{what}");
    printer::ask("Continue? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer).ok();
    if answer.trim().eq_ignore_ascii_case("y") {
        return Ok(());
    }
    Err(Diagnostic::new(Code::BadValue, "cancelled; nothing was changed"))
}
