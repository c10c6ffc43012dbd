//! Repeats a request that an overloaded node refused, after the delay that the node named.

use std::time::Duration;

use leaseward_raft::runtime::random;
use reqwest::Method;
use tokio::time::{Instant, sleep};

use super::Api;
use super::exchange::{Fill, changes};
use crate::output::diagnostic::Diagnostic;

impl Api {
    /// As [`Api::exchange`], but retries under overload. No retry starts after the timeout.
    pub(super) async fn exchange_with_retries(
        &self,
        method: &Method,
        path: &str,
        fill: &Fill<'_>,
    ) -> Result<Vec<u8>, Diagnostic> {
        let began = Instant::now();
        loop {
            match self.exchange(method, path, fill).await {
                Err(error) if self.waits_to_retry(&error, began).await => {}
                result => return self.track_changes(method, path, result),
            }
        }
    }

    /// Remembers a change that succeeded, and marks each later error with it.
    fn track_changes<T>(&self, method: &Method, path: &str, result: Result<T, Diagnostic>) -> Result<T, Diagnostic> {
        let mut last_change = self.last_change.lock().expect("lock is not poisoned");
        // A command's own session and lock end by themselves.
        let is_lasting = !["/v1/sessions", "/v1/leases"].iter().any(|prefix| path.starts_with(prefix));
        if result.is_ok() && changes(method, path) && is_lasting {
            *last_change = Some(format!("{method} {}", path.split('?').next().unwrap_or(path)));
        }
        result.map_err(|error| error.after_change(last_change.clone()))
    }

    /// Waits for one to two times the error's retry hint. Returns false at once if there is no hint or no time.
    pub(super) async fn waits_to_retry(&self, error: &Diagnostic, began: Instant) -> bool {
        let hint = error.retry_after_ms.map(|millis| Duration::from_millis(millis.into()));
        let pause = hint.map(|hint| random::between(hint, hint * 2));
        let Some(pause) = pause.filter(|pause| began.elapsed() + *pause < self.target.timeout) else { return false };
        sleep(pause).await;
        true
    }
}
