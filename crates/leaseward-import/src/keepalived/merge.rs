//! Joins the instances of all machines into servers.
//!
//! Invariant: an address belongs to one server, because instances that share one are joined. A link-local address
//! counts once for each interface.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use leaseward_state::server::is_link_local;

use super::config::{Config, Instance};
use super::view::{View, report_differences};
use super::{checks, gaps, hooks, routes};
use crate::report::Directives;
use crate::spec::{Cidr, Millis, Names, Server, Vip};

pub(super) fn servers(configs: &[Config], directives: &mut Directives) -> Vec<Server> {
    let mut names = Names::default();
    let mut servers = Vec::new();
    for views in views_by_server(configs) {
        let blocks = || views.iter().flat_map(View::blocks);
        let name_block = views
            .iter()
            .find_map(|view| view.groups.first())
            .map_or(&views[0].instances[0].block, |group| &group.block);
        let mut server = Server { name: names.claim(&name_block.name), ..Server::default() };
        blocks().for_each(|block| directives.translated(block.id, format!("servers/{}.toml", server.name)));

        if configs.len() > 1 {
            place(&views, &mut server, directives);
        }
        add_addresses(&views, &mut server, directives);
        if server.vips.is_empty() {
            // The instance only elects the machine on which the notify scripts run, and a server needs something to
            // run.
            server.command = Some(vec!["/bin/sleep".to_owned(), "infinity".to_owned()]);
        }
        checks::add(&views, &mut server, directives);
        add_routes(&views, &mut server, directives);
        hooks::add(&views, &mut server, directives);
        servers.push(server);
    }

    configs.iter().for_each(|config| checks::report_unused(config, directives));
    servers
}

/// Returns the views of each server, with the preferred machine first.
fn views_by_server(configs: &[Config]) -> Vec<Vec<View<'_>>> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Shared<'a> {
        Identity(&'a str, Option<u64>),
        Address((IpAddr, Option<&'a str>)),
        Group { machine: usize, index: usize },
    }

    // Each instance gets the number of its server. Machines often call the same instance by different names, so a
    // shared address also joins two.
    let (mut numbers, mut first_with) = (Vec::new(), BTreeMap::new());
    for (machine, config) in configs.iter().enumerate() {
        for (instance_index, instance) in config.instances.iter().enumerate() {
            let groups = config.groups.iter().enumerate().filter(|(_, group)| group.members.contains(&instance_index));
            let shared = groups
                .map(|(index, _)| Shared::Group { machine, index })
                .chain([Shared::Identity(&instance.block.name, instance.router_id)])
                .chain(instance.addresses.iter().map(|address| Shared::Address(address.identity())));
            let at = numbers.len();
            numbers.push(at);
            for key in shared {
                let (other, current) = (numbers[*first_with.entry(key).or_insert(at)], numbers[at]);
                if other != current {
                    numbers
                        .iter_mut()
                        .filter(|number| **number == other.max(current))
                        .for_each(|number| *number = other.min(current));
                }
            }
        }
    }

    let mut servers: BTreeMap<usize, Vec<View<'_>>> = BTreeMap::new();
    let mut numbers = numbers.into_iter();
    for config in configs {
        for ((instance_index, instance), number) in config.instances.iter().enumerate().zip(&mut numbers) {
            let views = servers.entry(number).or_default();
            if !views.last().is_some_and(|view| std::ptr::eq(view.config, config)) {
                views.push(View { config, instances: Vec::new(), groups: Vec::new() });
            }
            let view = views.last_mut().expect("one was just added");
            view.instances.push(instance);
            view.groups.extend(config.groups.iter().filter(|group| group.members[0] == instance_index));
        }
    }

    // Of equal priorities, the machine that starts as the master wins, and then VRRP prefers the higher address.
    let rank = |view: &View<'_>| Reverse((view.priority(), view.instances[0].is_master, view.instances[0].source));
    servers.values_mut().for_each(|views| views.sort_by_key(rank));
    servers.into_values().collect()
}

/// Sets `candidates` and `failback`.
fn place(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    server.candidates = views.iter().map(|view| view.config.machine.clone()).collect();
    match views {
        [only] => directives.needs_work(only.instances[0].block.id, gaps::ALONE),
        // A machine preempts only one of lower priority.
        [first, second, ..] if first.priority() > second.priority() => {
            server.failback = first.preempts_after_ms().map(|delay| format!("auto-after {}", Millis(delay)));
        }
        _ => {}
    }
    if views.len() > 2 && views[1].preempts_after_ms().is_some() {
        directives.note("an address returns only to its first candidate: the second does not take it from the third");
    }

    for (id, peers) in views.iter().flat_map(|view| &view.instances).filter_map(|instance| instance.peers) {
        if peers >= views.len() {
            directives.needs_work(id, gaps::MISSING_PEER);
        }
    }
    for [better, worse] in views.array_windows() {
        let outranks = |instance: &Instance, other: &Instance| {
            instance.router_id == other.router_id && instance.priority > other.priority
        };
        for instance in
            worse.instances.iter().filter(|instance| better.instances.iter().any(|other| outranks(instance, other)))
        {
            directives.needs_work(instance.block.id, gaps::MIXED_PRIORITIES);
        }
    }
}

fn add_addresses(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    // A spec has one prefix for an address, whatever its interface.
    let mut prefixes = BTreeMap::new();
    for address in views.iter().flat_map(View::addresses) {
        if let Some(prefix) = address.prefix {
            prefixes.entry(address.ip).or_insert(prefix);
        }
    }

    let mut positions: BTreeMap<_, usize> = BTreeMap::new();
    for view in views {
        if view.instances.len() > view.groups.first().map_or(1, |group| group.members.len()) {
            view.instances.iter().for_each(|instance| directives.needs_work(instance.block.id, gaps::JOINED));
        }
        let of_better_machines = server.vips.len();
        for address in view.addresses() {
            directives.translated(address.id, "`vips`, without a label");
            let Some(position) = positions.get(&address.identity()).copied() else {
                // The agent cannot find a link-local address's interface by its subnet, and would need both interfaces.
                if is_link_local(address.ip)
                    && server.vips[..of_better_machines].iter().any(|vip| vip.ip.ip == address.ip)
                {
                    directives.needs_work(address.id, gaps::LINK_LOCAL_INTERFACES);
                } else {
                    positions.insert(address.identity(), server.vips.len());
                    let ip = Cidr { ip: address.ip, prefix: prefixes.get(&address.ip).copied() };
                    server.vips.push(Vip { ip, interface: address.interface.clone() });
                }
                continue;
            };

            let vip = &mut server.vips[position];
            if vip.interface != address.interface {
                vip.interface = None;
                directives.needs_work(address.id, gaps::MIXED_INTERFACES);
            }
        }
    }

    let lists: Vec<Vec<_>> = views.iter().map(|view| view.addresses().collect()).collect();
    report_differences(&lists, |address| (address.id, (address.identity(), address.prefix)), directives);
}

/// Gives the server the routes of its preferred machine.
fn add_routes(views: &[View<'_>], server: &mut Server, directives: &mut Directives) {
    let mut lists: Vec<_> = views.iter().map(|view| routes::usable(view.routes(), server, directives)).collect();
    report_differences(&lists, Clone::clone, directives);
    server.routes = lists.swap_remove(0).into_iter().map(|(_, route)| route).collect();
}
