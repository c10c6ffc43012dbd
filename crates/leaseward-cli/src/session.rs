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
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The refresh interval for output that changes without events.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The retry interval while the cluster is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A command's part in a watch or a wait. It is boxed, so that those loops are compiled once.
type Step<'a, T> = LocalBoxFuture<'a, Result<T, Diagnostic>>;

/// What a command waits for.
trait Condition {
    fn is_met(&mut self) -> Step<'_, bool>;
}

impl<F: AsyncFnMut() -> Result<bool, Diagnostic>> Condition for F {
    fn is_met(&mut self) -> Step<'_, bool> {
        Box::pin(self())
    }
}

/// Whether watched output changes only with events, or also between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshMode {
    OnEvents,
    Periodic,
}

/// The API client and global options of one command invocation.
pub(crate) struct Session {
    pub(crate) api: Api,
    pub(crate) output: Output,
    pub(crate) global: Global,
}

/// Returns the name of the user who runs the command.
pub(crate) fn current_user() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).unwrap_or_else(|_| "root".into());
    format!("{user}@{}", current_host())
}

/// Returns the name of the host on which the command runs.
pub(crate) fn current_host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns whether an error is transient, so that a retry may succeed soon.
fn is_transient(error: &Diagnostic) -> bool {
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
    pub(crate) async fn handle<T>(&mut self, result: Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
        match result {
            Ok(result) => {
                self.0 = None;
                Ok(Some(result))
            }
            Err(error) if is_transient(&error) => {
                if self.0.as_ref() != Some(&error.code) {
                    printer::error(&error);
                    note!("Retrying until the cluster responds.");
                    self.0 = Some(error.code);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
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
    pub(crate) async fn show<F>(&self, mut render: impl FnMut() -> F) -> Result<(), Diagnostic>
    where
        F: Future<Output = Result<(), Diagnostic>>,
    {
        self.watch(&mut || {
            let rendering = render();
            Box::pin(async { rendering.await.map(|()| RefreshMode::OnEvents) })
        })
        .await
    }

    /// As [`Self::show`], for output that may change without an event. `render` returns whether it can at present.
    pub(crate) async fn show_with_refresh<F>(&self, mut render: impl FnMut() -> F) -> Result<(), Diagnostic>
    where
        F: Future<Output = Result<RefreshMode, Diagnostic>>,
    {
        self.watch(&mut || Box::pin(render())).await
    }

    async fn watch<'a>(&self, render: &mut dyn FnMut() -> Step<'a, RefreshMode>) -> Result<(), Diagnostic> {
        if !self.global.watch {
            return render().await.map(drop);
        }
        // A watch is needed most while the cluster is unavailable, so it survives transient errors.
        let mut retry = RetryState::default();
        loop {
            let rendering = async {
                let after = self.revision().await?;
                if self.repaints() {
                    printer::bytes(b"\x1b[H\x1b[2J");
                }
                Ok((after, render().await?))
            };
            let Some((after, mode)) = retry.handle(rendering.await).await? else { continue };
            let interval = match mode {
                RefreshMode::OnEvents => LONG_POLL_TIMEOUT,
                RefreshMode::Periodic => REFRESH_INTERVAL,
            };
            let changed = self.wait_for_event(after, interval).await;
            retry.handle(changed).await?;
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

    /// Waits for an event after a revision, for at most `time_limit`.
    async fn wait_for_event(&self, after: u64, time_limit: Duration) -> Result<(), Diagnostic> {
        match self.api.events_after(after, time_limit).await {
            // So many events have happened that some were compacted.
            Err(error) if error.code == Code::Compacted => Ok(()),
            result => result.map(drop),
        }
    }

    /// Waits up to `--timeout` until `is_met` returns true. `description` names the condition in the timeout error.
    ///
    /// Checks again after every event, while the cluster is unavailable, and once a second: some changes, such as a
    /// voter regaining free space or receiving all content, produce no event.
    pub(crate) async fn until(
        &self,
        description: &str,
        is_met: impl AsyncFnMut() -> Result<bool, Diagnostic>,
    ) -> Result<(), Diagnostic> {
        self.until_with_timeout(self.global.timeout, description, is_met).await
    }

    /// As [`Session::until`], with part of the timeout already used.
    pub(crate) async fn until_with_timeout(
        &self,
        left: Duration,
        description: &str,
        mut is_met: impl AsyncFnMut() -> Result<bool, Diagnostic>,
    ) -> Result<(), Diagnostic> {
        self.wait_for(left, description, &mut is_met).await
    }

    async fn wait_for(
        &self,
        left: Duration,
        description: &str,
        condition: &mut dyn Condition,
    ) -> Result<(), Diagnostic> {
        // In the remainder of a wait, a missing response does not show that the cluster is down.
        let mut unavailable = (left >= self.global.timeout).then(|| "the cluster did not respond".to_owned());
        let poll_loop = async {
            loop {
                let check = async {
                    let after = self.revision().await?;
                    Ok((after, condition.is_met().await?))
                };
                let is_available = match check.await {
                    Ok((_, true)) => return Ok(()),
                    Ok((after, false)) => {
                        unavailable = None;
                        self.wait_for_event(after, REFRESH_INTERVAL).await.is_ok()
                    }
                    Err(error) if is_transient(&error) => {
                        unavailable = Some(format!("the cluster is unavailable: {}: {}", error.code, error.message()));
                        false
                    }
                    Err(error) => return Err(error),
                };
                if !is_available {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        };

        if let Ok(outcome) = tokio::time::timeout(left, poll_loop).await {
            return outcome;
        }

        let timeout = Diagnostic::new(
            Code::TimedOut,
            format!("timed out after {:?} waiting for {description}", self.global.timeout),
        )
        .hint(format!("--timeout {}m      wait longer", self.global.timeout.as_secs().div_ceil(30).max(1)));
        Err(match unavailable {
            Some(reason) => timeout.cause(reason),
            None => timeout,
        })
    }

    /// Asks the user to type a name before an irreversible action. Without a terminal, the name must have been given.
    pub(crate) fn confirm_by_name(
        &self,
        prompt: &str,
        name: &str,
        confirmation: Option<String>,
    ) -> Result<String, Diagnostic> {
        let typed = match confirmation {
            Some(confirmation) => confirmation,
            None if stdin().is_terminal() => {
                note!("{prompt}");
                printer::prompt("Type the name to confirm: ");
                let mut input = String::new();
                stdin().read_line(&mut input).ok();
                input.trim().to_owned()
            }
            None => {
                return Err(Diagnostic::new(
                    Code::BadValue,
                    format!("confirmation required, but stdin is not a terminal. {prompt}"),
                )
                .hint(format!("--confirm {name}      confirm without a prompt")));
            }
        };
        if typed == name {
            return Ok(typed);
        }
        Err(Diagnostic::new(Code::BadValue, format!("cancelled: `{typed}` does not match {name}")))
    }

    /// Prompts on a terminal. Elsewhere, it fails without `--yes`.
    pub(crate) fn confirm(&self, prompt: &str) -> Result<(), Diagnostic> {
        if self.global.yes || self.api.is_dry_run() {
            return Ok(());
        }
        if !stdin().is_terminal() {
            return Err(Diagnostic::new(
                Code::BadValue,
                format!("confirmation required, but stdin is not a terminal. {prompt}"),
            )
            .hint("--yes      confirm without a prompt"));
        }
        prompt_to_continue(prompt)
    }
}

/// Prompts on the terminal whether to continue.
pub(crate) fn prompt_to_continue(prompt: &str) -> Result<(), Diagnostic> {
    note!("{prompt}");
    printer::prompt("Continue? [y/N] ");
    let mut input = String::new();
    stdin().read_line(&mut input).ok();
    if input.trim().eq_ignore_ascii_case("y") {
        return Ok(());
    }
    Err(Diagnostic::new(Code::BadValue, "cancelled; nothing was changed"))
}
