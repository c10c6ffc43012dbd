//! Records panics on simulated hosts. Tokio catches task panics, so they would otherwise go unnoticed.
//!
//! Each process runs one simulation on one thread, so the first panic belongs to that run.

use std::sync::{Mutex, Once, PoisonError};

static FIRST: Mutex<Option<String>> = Mutex::new(None);

/// Records panics from now on. They are still printed.
pub fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let violation = panic.payload_as_str().unwrap_or("something that is no text");
            let location = panic.location().map(|location| format!(" ({}:{})", location.file(), location.line()));
            first().get_or_insert_with(|| format!("{violation}{}", location.unwrap_or_default()));
            print(panic);
        }));
    });
}

/// Returns the first panic since the last call.
#[must_use]
pub fn take() -> Option<String> {
    first().take()
}

fn first() -> std::sync::MutexGuard<'static, Option<String>> {
    // A panic may have poisoned the lock.
    FIRST.lock().unwrap_or_else(PoisonError::into_inner)
}
