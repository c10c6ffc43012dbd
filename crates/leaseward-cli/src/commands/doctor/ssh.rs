//! Checks that SSH destinations accept a login with the options that `remote run` uses.

use std::time::Duration;

use futures_util::future::join_all;
use leaseward_core::internal::remote::ssh::Ssh;
use leaseward_machine::doctor::checkup::{Finding, State, bad, ok};

/// Logs in to all destinations at once, each within `limit`.
pub(super) async fn check(destinations: &[String], options: &[String], limit: Duration) -> Vec<Finding> {
    join_all(destinations.iter().map(|destination| async move {
        let ssh = Ssh { options: options.to_vec(), ..Ssh::new(destination) };
        login(&ssh, limit).await.about(destination)
    }))
    .await
}

async fn login(ssh: &Ssh, limit: Duration) -> Finding {
    const UNREACHABLE: &str = "check the address, the options and the firewall, and that sshd is running";
    let failed = |fact: String, advice| bad("ssh", State::Failed, fact, advice);
    let output = match tokio::time::timeout(limit, ssh.try_login()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return failed(format!("cannot run ssh: {error}"), "install the OpenSSH client"),
        Err(_) => return failed(format!("timed out after {limit:?}"), UNREACHABLE),
    };
    match output.status.code() {
        Some(0) => ok("ssh", "logged in without a prompt"),
        // OpenSSH has one exit code for all its own errors, so only its text can select the advice.
        Some(255) | None => {
            let text = String::from_utf8_lossy(&output.stderr);
            let advice = if text.contains("Host key verification failed") {
                "verify the host's key and put it in this user's known_hosts, replacing any old entry"
            } else if text.contains("Permission denied") {
                "install this user's public key with ssh-copy-id; the key must not need a passphrase"
            } else {
                UNREACHABLE
            };
            failed(text.trim().lines().last().unwrap_or("ssh failed without a message").to_owned(), advice)
        }
        Some(code) => {
            let advice = "give the account a working shell, unless its key has a forced command";
            bad("ssh", State::Warning, format!("logged in, but `true` exited with {code}"), advice)
        }
    }
}
