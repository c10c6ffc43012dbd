//! Opens a machine's session, retrying until the cluster responds.
//!
//! Invariant (rule R1): validity counts from the first attempt. An unanswered request may have opened the session, and
//! a retry then returns that same session.

use std::time::Duration;

use leaseward_state::command::OpenMachine;
use leaseward_state::{Command, Reply, SessionId};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::identity::identify;
use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::negotiate::unexpected;
use crate::error::Error;
use crate::last_warning::LastWarning;

/// The first and the longest pause between attempts. The pause grows because each attempt is a log entry, and a machine
/// whose name is taken retries indefinitely.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

/// An agent warns once its cluster has been unavailable for this long.
const UNREACHABLE_WARNED_AFTER: Duration = Duration::from_secs(5);

/// How often a refused agent repeats its identification, which keeps the warning in the cluster's status.
const IDENTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the session of this run of the agent. Returns it with the moment from which its validity counts. After each
/// attempt, `refused` is called with whether the cluster refused it; an outage is not a refusal.
///
/// The host's `identification` is sent first. Otherwise the cluster could mistake the boot ID of a cloned machine for a
/// reboot.
pub(crate) async fn open(
    client: &Client,
    open: OpenMachine,
    identification: Option<&Command>,
    refused: impl Fn(bool),
) -> (SessionId, Moment) {
    let (sent, began) = (Moment::now(), Instant::now());
    let (mut pause, mut last_warning, mut identified) = (RETRY_AFTER, LastWarning::default(), None::<Instant>);

    loop {
        let attempt = async {
            if let Some(command) =
                identification.filter(|_| identified.is_none_or(|at| at.elapsed() > IDENTIFY_INTERVAL))
            {
                identify(client, command).await?;
                identified = Some(Instant::now());
            }
            client.write(Command::OpenMachine(open.clone())).await
        };
        let response = attempt.await;
        refused(matches!(response, Err(Error::Refused(_))));

        let error = match response {
            Ok(Reply::Session(session)) => return (session, sent),
            Ok(other) => unexpected(&other),
            Err(error) => error,
        };

        // A short outage is part of every start.
        let (why, is_expected) =
            (error.to_string(), error.is_retryable() && began.elapsed() < UNREACHABLE_WARNED_AFTER);
        if !is_expected && last_warning.update(&error) {
            warn!(why, "cannot open a session; retrying");
        } else {
            debug!(why, "still cannot open a session; retrying");
        }

        sleep(pause).await;
        pause = (pause * 5 / 4).min(RETRY_AFTER_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use leaseward_raft::net::listener::{self, Serve};
    use leaseward_raft::net::transport::Transport;
    use leaseward_raft::net::wire::{Hello, Outcome, RpcRequest, RpcResponse, Welcome};
    use leaseward_state::machine::MachineProfile;
    use leaseward_state::session::Incarnation;
    use leaseward_state::{MachineName, Request, Revision};
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::clock::Validity;
    use crate::client::keepalive::Keeper;

    const TTL: Duration = Duration::from_secs(10);

    /// A node that opens a session at the first request, but responds with it only at the second.
    #[derive(Default)]
    struct LossyNode {
        opened: Mutex<Vec<(Incarnation, Moment)>>,
    }

    impl Serve for LossyNode {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            let RpcRequest::Propose(Request { command: Command::OpenMachine(open), .. }) = request else {
                return RpcResponse::Failed { code: "LW0501".into(), why: "nobody leads any more".into() };
            };
            let mut opened = self.opened.lock().unwrap();
            opened.push((open.incarnation, Moment::now()));
            match opened.len() {
                1 => RpcResponse::Failed { code: "LW0607".into(), why: "the answer is lost".into() },
                _ => RpcResponse::Proposed(Outcome::Committed {
                    revision: Revision(1),
                    reply: Reply::Session(SessionId(7)),
                }),
            }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// Rule R1, where it is easily broken: the leader counts the TTL from the first request, whose response was lost.
    #[tokio::test]
    async fn retried_session_is_valid_from_the_first_request() {
        let node = Arc::new(LossyNode::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = tokio::spawn(listener::run(listener, Arc::clone(&node)));
        let client = Client::new(vec![address], Transport::PlainLoopback);
        let request = OpenMachine {
            machine: MachineName::new("m1").unwrap(),
            incarnation: Incarnation { boot_id: "boot".into(), instance: 3 },
            profile: MachineProfile::default(),
            swept: true,
            ttl_ms: TTL.as_millis() as u64,
        };
        let (session, sent) = open(&client, request, None, drop).await;
        let validity = Keeper::start(client, session, TTL, sent).session_status().borrow().validity;
        let requests = node.opened.lock().unwrap().clone();
        serving.abort();
        let [(first, first_received), (second, second_received)] = requests.as_slice() else { panic!("{requests:?}") };
        assert_eq!(first, second, "only the same incarnation gets the same session");
        // The leader may reassign the leases one TTL after it received the first request.
        let gap = first_received.until(second_received);
        assert!(gap >= RETRY_AFTER, "the second request came after {gap:?}");
        let now = Moment::now();
        let allowed = Validity::from_send(*first_received, TTL).remaining_at(&now);
        let remaining = validity.remaining_at(&now);
        assert!(remaining <= allowed, "valid for {remaining:?}, but the leader expires the session in {allowed:?}");
    }
}
