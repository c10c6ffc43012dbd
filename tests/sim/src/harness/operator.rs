//! The simulated operator, which sends its requests in order: from its own host, or with an access token to the leader.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward::SetName;
use leaseward::client::Client;
use leaseward_raft::Replica;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Outcome, Renewal, Renewed, RpcRequest, RpcResponse};
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Revision, SessionId};
use tokio::time::sleep;

use crate::checker::Checker;
use crate::host::Program;
use crate::workload::tokens::{change_members_as_admin, write_as_admin};
use crate::world::address;

/// An operator's request.
#[derive(Debug, Clone)]
pub enum OperatorRequest {
    /// A command.
    Write(Command),
    /// Anything else.
    Rpc(RpcRequest),
    /// A command that is sent once, to one voter. Its response is counted.
    WriteAt(usize, Command),
    /// Sends a command to one voter this many times, once per millisecond.
    Burst(usize, Command, usize),
    /// A linearizable read of a set through this voter.
    ReadAt(usize),
    /// A renewal that is sent once, to one voter. Its success is counted.
    RenewAt(usize, SessionId),
}

pub(super) fn operator(
    voters: Vec<String>,
    requests: Arc<Mutex<VecDeque<OperatorRequest>>>,
    checker: Checker,
) -> Program {
    Arc::new(move |_| {
        let client = Client::new(voters.clone(), Transport::PlainAnywhere);
        let (requests, checker) = (Arc::clone(&requests), checker.clone());
        Box::pin(async move {
            loop {
                let next = requests.lock().expect("no holder of this lock panics").pop_front();
                match next {
                    Some(OperatorRequest::Write(command)) => drop(client.write(command).await),
                    Some(OperatorRequest::WriteAt(voter, command)) => {
                        drop(tokio::spawn(write_at(voter, command, checker.clone())));
                    }
                    Some(OperatorRequest::Burst(voter, command, count)) => {
                        for _ in 0..count {
                            tokio::spawn(write_at(voter, command.clone(), checker.clone()));
                            sleep(Duration::from_millis(1)).await;
                        }
                    }
                    Some(OperatorRequest::ReadAt(voter)) => drop(tokio::spawn(read_at(voter, checker.clone()))),
                    Some(OperatorRequest::RenewAt(voter, session)) => {
                        drop(tokio::spawn(renew_at(voter, session, checker.clone())));
                    }
                    Some(OperatorRequest::Rpc(request)) => drop(client.ask(&request, Duration::from_secs(5)).await),
                    None => sleep(Duration::from_millis(20)).await,
                }
            }
        })
    })
}

/// Sends a write to one voter, with a generous timeout.
async fn write_at(voter: usize, command: Command, checker: Checker) {
    let client = Client::new(vec![address(voter).to_string()], Transport::PlainAnywhere);
    // The first attempt gets a quarter of it: longer than a voter takes for any response.
    let response = client.ask(&RpcRequest::Propose(command.into()), Duration::from_secs(32)).await;
    if let Ok(RpcResponse::Proposed(outcome)) = response {
        checker.count("answers of one voter");
        if matches!(outcome, Outcome::Committed { .. }) {
            checker.count("writes through one voter");
        }
    }
}

/// Sends a linearizable read to one voter, with a generous timeout.
async fn read_at(voter: usize, checker: Checker) {
    let client = Client::new(vec![address(voter).to_string()], Transport::PlainAnywhere);
    let set = SetName::new("of-nobody").expect("a name");
    if client.ask_once(&RpcRequest::Set { set, known: None }, Duration::from_secs(32)).await.is_ok() {
        checker.count("answers to who reads through one voter");
    }
}

/// Sends a renewal to one voter, with a generous timeout.
async fn renew_at(voter: usize, session: SessionId, checker: Checker) {
    let client = Client::new(vec![address(voter).to_string()], Transport::PlainAnywhere);
    let request = RpcRequest::Renew(vec![Renewal { session, known: Revision(0) }]);
    if let Ok(RpcResponse::Renewed(Some(renewed))) = client.ask_once(&request, Duration::from_secs(32)).await
        && matches!(renewed[..], [Renewed::Alive { .. }])
    {
        checker.count("renewals through one voter");
    }
}

/// Runs the requests on a voter, while it leads and access control is on.
pub(super) async fn with_token(replica: Replica, requests: Arc<Mutex<VecDeque<OperatorRequest>>>) {
    loop {
        let serves = replica.leading().is_some() && replica.published().borrow().state.access().is_on();
        let next = if serves { requests.lock().expect("no holder of this lock panics").pop_front() } else { None };
        match next {
            Some(OperatorRequest::Write(command)) => _ = write_as_admin(&replica, command).await,
            Some(OperatorRequest::Rpc(RpcRequest::Members(change))) => change_members_as_admin(&replica, change).await,
            Some(other) => panic!("{other:?} cannot be sent with an access token"),
            None => sleep(Duration::from_millis(20)).await,
        }
    }
}
