//! Faults of the database and of the routes to it. A fault counts only if a connection attempt confirms it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use rustix::process::Signal;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::nemesis::{Fault, Nemesis};
use super::net::{LinkFault, LinkFaults};
use crate::hosts::Hosts;
use crate::hosts::database::DATABASE;
use crate::hosts::filter::Filter;

/// Kills or pauses the server, and brings it back. Returns whether it was unavailable.
pub(super) async fn interrupt(hosts: &RefCell<&mut Hosts>, fault: &Fault) -> bool {
    let Some(database) = hosts.borrow().database() else { return false };
    let mut server = database.server.lock_owned().await;
    let until = Instant::now() + fault.duration;
    match fault.nemesis {
        Nemesis::DatabaseKill => server.kill(),
        _ => server.signal(Signal::STOP),
    }
    let is_down = !matches!(timeout_at(until, server.connect()).await, Ok(Some(_)));
    sleep_until(until).await;
    server.signal(Signal::CONT);
    let started = hosts.borrow().start_database(server);
    started.await;
    is_down
}

/// Drops the packets between the database and `host`, or all hosts. Returns whether that cut them off.
pub(super) async fn cut(hosts: &RefCell<&mut Hosts>, links: &RefCell<LinkFaults>, fault: &Fault, host: usize) -> bool {
    let Some(database) = hosts.borrow().database() else { return false };
    let until = Instant::now() + fault.duration;
    let cut = if fault.nemesis == Nemesis::DatabaseCutAll { fault.order.clone() } else { vec![host] };
    let drop_from = |blocked_sources: BTreeSet<IpAddr>| LinkFault {
        filter: Filter { blocked_sources, ..Filter::default() },
        kilobits: None,
    };
    let mut parts = Vec::new();
    // With only requests dropped, a statement can arrive late. With only responses dropped, it commits unacknowledged.
    let (requests, responses) = [(true, true), (true, false), (false, true)][usize::from(fault.strength % 3)];
    if requests {
        parts.push((DATABASE, drop_from(cut.iter().map(|host| hosts.borrow().address(*host)).collect())));
    }
    if responses {
        parts.extend(cut.iter().map(|host| (hosts.borrow().names()[*host], drop_from([database.address.ip()].into()))));
    }
    let id = links.borrow_mut().add(parts, hosts.borrow().network());
    let is_cut = !cut.iter().any(|host| hosts.borrow().reaches_database(*host));
    sleep_until(until).await;
    links.borrow_mut().remove(id, hosts.borrow().network());
    is_cut
}
