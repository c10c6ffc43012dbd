//! The network side of an agent, without servers or files, so that a benchmark can run thousands in one process.

use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::wire::{AgentQueryResult, MachineView};
use leaseward_state::{MachineName, SessionId};
use leaseward_sync::member::Source;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::agent::queries;
use crate::client::Client;
use crate::client::balance::Balancer;
use crate::client::clock::Moment;
use crate::client::keepalive::{Keeper, KeeperOptions};
use crate::fetch::VoterSource;
use crate::server::agent::views::follow_views;
use crate::timer::agent::until_needed;

/// An agent's long polls and its choice of voter, which run until this is dropped.
pub struct Polls {
    /// The machine's newest view.
    pub views: watch::Receiver<MachineView>,
    /// The client for config reports.
    pub reports: Client,
    _tasks: TaskSet<()>,
}

impl Polls {
    /// Starts the polls on the client of `keepalive`. Only a machine behind a load balancer polls for its drain status.
    #[must_use]
    pub fn start(client: &Client, machine: &MachineName, keepalive: &Keeper, has_load_balancer: bool) -> Self {
        let mut tasks = TaskSet::new();
        let (publish, views) = watch::channel(MachineView::default());
        tasks.spawn(Balancer::new(client, machine.clone(), None).run());
        tasks.spawn(follow_views(
            client.sharing(),
            machine.clone(),
            keepalive.ttl(),
            keepalive.session_status(),
            publish,
            |_| (),
        ));

        let (polls, name) = (client.sharing(), machine.clone());
        tasks.spawn(async move { until_needed(polls, &name).await });

        // A simulated machine has no logs or files to report.
        let (polls, name) = (client.sharing(), machine.clone());
        tasks.spawn(async move {
            loop {
                let (query, from) = queries::next(&polls, &name).await;
                polls.send_query_result(&from, query.id, AgentQueryResult::NotHere).await.ok();
            }
        });

        if has_load_balancer {
            let (polls, name, mut was_drained) = (client.sharing(), machine.clone(), false);
            tasks.spawn(async move {
                loop {
                    match polls.is_drained(&name, was_drained).await {
                        Ok(drained) => was_drained = drained,
                        Err(_) => sleep(Duration::from_secs(1)).await,
                    }
                }
            });
        }

        Self { views, reports: client.sharing(), _tasks: tasks }
    }
}

/// Returns the source from which an agent fetches config content.
#[must_use]
pub fn content(client: &Client) -> Box<dyn Source> {
    Box::new(VoterSource::new(client).spread())
}

/// As [`Keeper::start`], without the frequent checks of the wall clock, which send nothing to the voters.
#[must_use]
pub fn keepalive(client: Client, session: SessionId, ttl: Duration, sent: Moment) -> Keeper {
    Keeper::start_with(KeeperOptions { clock_check: ttl, ..KeeperOptions::default() }, client, session, ttl, sent)
}
