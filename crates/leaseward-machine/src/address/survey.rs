//! Decides which neighbours to ask, and whether their answers show that a link forwards. Pure.
//!
//! Each candidate of a floating address asks for that address once a second. The holder's kernel answers, and the
//! holder's agent learns of a neighbour that it can ask in turn. Two machines alone cannot tell which of them is cut
//! off, so each also asks its gateways and a few other hosts.
//!
//! Invariant: a host that can be asked proves the link only by its answer, which shows both directions to work.

use std::collections::BTreeSet;
use std::net::IpAddr;

use leaseward_state::network::LinkFault;
use leaseward_state::server::is_link_local;

use super::frame::Heard;
use super::link::Subnet;

/// Neighbours that are remembered. Switches that inspect ARP allow a port about 15 frames a second.
const NEIGHBOURS_MAX: usize = 4;

/// Rounds in a row without an answer after which a link is silent.
const MISSES_MAX: u32 = 4;

/// What a machine knows of one link, for one address family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Scope {
    /// The addresses from which it can ask: its own ones, and then the floating ones that it has announced.
    pub(super) sources: Vec<Subnet>,
    /// The link's floating addresses.
    pub(super) floating: BTreeSet<IpAddr>,
    /// Those that this machine does not hold.
    pub(super) elsewhere: Vec<IpAddr>,
    pub(super) gateways: BTreeSet<IpAddr>,
}

impl Scope {
    /// Returns the address from which a neighbour is asked. An IPv6 neighbour answers any address.
    pub(super) fn source(&self, neighbour: IpAddr) -> Option<IpAddr> {
        let reaches = |source: &&Subnet| neighbour.is_ipv6() || source.contains(neighbour);
        self.sources.iter().find(reaches).map(Subnet::address)
    }

    fn is_own(&self, ip: IpAddr) -> bool {
        self.sources.iter().any(|source| source.address() == ip)
    }

    fn can_ask(&self, ip: IpAddr) -> bool {
        !self.is_own(ip) && !ip.is_unspecified() && !self.floating.contains(&ip) && self.source(ip).is_some()
    }

    /// Returns whether a host's answer would show that the link forwards. Every device has a link-local IPv6 address,
    /// even the switch port itself, or a host in the wrong VLAN.
    fn is_witness(&self, ip: IpAddr) -> bool {
        self.can_ask(ip) && (ip.is_ipv4() || !is_link_local(ip) || self.gateways.contains(&ip))
    }
}

#[derive(Debug)]
struct Neighbour {
    ip: IpAddr,
    /// Whether it answered the last question; `None` before the first.
    answers: Option<bool>,
}

/// The test of one link.
#[derive(Debug, Default)]
pub(super) struct Survey {
    neighbours: Vec<Neighbour>,
    round: usize,
    /// Whether the link has proved itself since the last verdict.
    is_proven: bool,
    was_ever_proven: bool,
    misses: u32,
}

impl Survey {
    pub(super) fn new(was_ever_proven: bool) -> Self {
        Self { was_ever_proven, ..Self::default() }
    }

    /// Returns whether to look for more neighbours in the kernel's tables: at first, after a miss, and then rarely.
    pub(super) fn needs_neighbours(&self) -> bool {
        self.round == 0 || self.misses % 20 == 1
    }

    /// Remembers hosts that have been active, the best first.
    pub(super) fn meet(&mut self, scope: &Scope, hosts: impl IntoIterator<Item = IpAddr>) {
        for ip in hosts.into_iter().filter(|ip| scope.is_witness(*ip)).take(NEIGHBOURS_MAX) {
            self.remember(ip);
        }
    }

    /// Adds a neighbour, if need be in the place of one that does not answer. Returns whether it is new.
    fn remember(&mut self, ip: IpAddr) -> bool {
        if self.neighbours.iter().any(|known| known.ip == ip) {
            return false;
        }
        if self.neighbours.len() == NEIGHBOURS_MAX {
            let Some(gone) = self.neighbours.iter().position(|known| known.answers == Some(false)) else {
                return false;
            };
            self.neighbours.remove(gone);
        }
        self.neighbours.push(Neighbour { ip, answers: None });
        true
    }

    /// Begins a round, and returns the addresses to ask for. While the link works, its neighbours take turns.
    pub(super) fn questions(&mut self, scope: &Scope) -> BTreeSet<IpAddr> {
        let is_in_doubt = self.misses > 0 || self.round == 0;
        self.round += 1;
        let in_turn = |ips: &[IpAddr]| ips.get(self.round % ips.len().max(1)).copied();

        let answering: Vec<_> = self.neighbours.iter().filter(|it| it.answers == Some(true)).map(|it| it.ip).collect();
        let mut questions: BTreeSet<_> = in_turn(&answering).into_iter().chain(in_turn(&scope.elsewhere)).collect();
        questions.extend(self.neighbours.iter().filter(|it| is_in_doubt || it.answers.is_none()).map(|it| it.ip));
        // Without a source address, a question looks like another host's attempt to take the gateway's address. That
        // could disturb a gateway that is just starting, so it is the last resort.
        let may_ask = |gateway: &&IpAddr| self.misses > 0 || is_in_doubt && scope.source(**gateway).is_some();
        questions.extend(scope.gateways.iter().filter(may_ask));

        for neighbour in self.neighbours.iter_mut().filter(|it| questions.contains(&it.ip)) {
            neighbour.answers = Some(false);
        }
        questions
    }

    /// Takes a frame from another host. Returns a new neighbour to ask at once, if the link is in doubt.
    pub(super) fn hear(&mut self, scope: &Scope, heard: Heard) -> Option<IpAddr> {
        match heard {
            Heard::Answer(ip) => {
                // A port in the wrong VLAN delivers the frames of another subnet, which prove nothing.
                self.is_proven |= scope.is_witness(ip) || scope.gateways.contains(&ip) || scope.elsewhere.contains(&ip);
                self.meet(scope, [ip]);
                if let Some(known) = self.neighbours.iter_mut().find(|known| known.ip == ip) {
                    (known.answers, self.is_proven) = (Some(true), true);
                }
                None
            }
            Heard::Question { sender, target } => {
                self.is_proven |= !scope.is_own(sender) && !scope.can_ask(sender) && scope.floating.contains(&target);
                let is_client = scope.can_ask(sender) && (scope.floating.contains(&target) || scope.is_own(target));
                let is_new = (is_client || scope.is_witness(sender)) && self.remember(sender);
                // The other candidates ask the hosts that answer them.
                if self.neighbours.len() < NEIGHBOURS_MAX {
                    self.meet(scope, [target]);
                }
                (is_new && !self.is_proven && (self.misses > 0 || !self.was_ever_proven)).then_some(sender)
            }
        }
    }

    /// Ends a round. Returns the result of the test, unless the link is in doubt.
    pub(super) fn verdict(&mut self) -> Option<LinkFault> {
        if std::mem::take(&mut self.is_proven) {
            (self.misses, self.was_ever_proven) = (0, true);
            return Some(LinkFault::Answered);
        }
        self.misses = self.misses.saturating_add(1);
        if self.was_ever_proven {
            (self.misses >= MISSES_MAX).then_some(LinkFault::Silent)
        } else {
            Some(LinkFault::Unanswered)
        }
    }
}

#[cfg(test)]
mod tests {
    use LinkFault::{Answered, Silent, Unanswered};

    use super::*;

    const FLOATING: IpAddr = host(1);
    const NO_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

    const fn host(number: u8) -> IpAddr {
        IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, number))
    }

    /// A switch with the holder, a standby, and other hosts that only answer.
    struct Lan {
        candidates: [(Scope, Survey, Option<LinkFault>); 2],
        others: Vec<IpAddr>,
        /// The candidate whose port forwards nothing.
        blocked: Option<usize>,
    }

    impl Lan {
        fn new(has_own_addresses: bool, gateway: Option<IpAddr>) -> Self {
            let candidate = |is_holder: bool| {
                let own = has_own_addresses.then_some(host(if is_holder { 11 } else { 12 }));
                let sources = own.into_iter().chain(is_holder.then_some(FLOATING));
                let scope = Scope {
                    sources: sources.map(|ip| Subnet::parse(&format!("{ip}/24"), "lan").unwrap()).collect(),
                    floating: [FLOATING].into(),
                    elsewhere: (!is_holder).then_some(FLOATING).into_iter().collect(),
                    gateways: gateway.into_iter().collect(),
                };
                (scope, Survey::new(false), None)
            };
            Self { candidates: [true, false].map(candidate), others: gateway.into_iter().collect(), blocked: None }
        }

        fn deliver(&mut self, to: usize, heard: Heard) {
            let (scope, survey, _) = &mut self.candidates[to];
            survey.hear(scope, heard);
        }

        fn run(&mut self, rounds: u32) -> [Option<LinkFault>; 2] {
            for _ in 0..rounds {
                for (from, peer) in [(0, 1), (1, 0)] {
                    let (scope, survey, _) = &mut self.candidates[from];
                    let questions = survey.questions(scope);
                    assert!(questions.len() <= NEIGHBOURS_MAX + 2);
                    for target in questions.into_iter().filter(|_| self.blocked != Some(from)).collect::<Vec<_>>() {
                        let sender = self.candidates[from].0.source(target).unwrap_or(NO_ADDRESS);
                        let reaches_peer = self.blocked != Some(peer);
                        reaches_peer.then(|| self.deliver(peer, Heard::Question { sender, target }));
                        let is_peers = self.candidates[peer].0.sources.iter().any(|it| it.address() == target);
                        if reaches_peer && is_peers || self.others.contains(&target) {
                            self.deliver(from, Heard::Answer(target));
                        }
                    }
                }
                for (_, survey, result) in &mut self.candidates {
                    *result = survey.verdict().or(*result);
                }
            }
            self.candidates.each_ref().map(|(.., result)| *result)
        }
    }

    #[test]
    fn pair_proves_its_link_and_a_gateway_shows_which_port_is_blocked() {
        for has_own_addresses in [true, false] {
            for (gateway, standby) in [(None, Silent), (Some(host(254)), Answered)] {
                let mut lan = Lan::new(has_own_addresses, gateway);
                assert_eq!(lan.run(3), [Some(Answered); 2]);
                lan.blocked = Some(0);
                assert_eq!(lan.run(MISSES_MAX - 1), [Some(Answered); 2], "a few lost frames are no fault");
                assert_eq!(lan.run(1), [Some(Silent), Some(standby)]);
                lan.blocked = None;
                assert_eq!(lan.run(1), [Some(Answered); 2]);
            }
        }
    }

    #[test]
    fn hosts_that_leave_are_no_fault() {
        for has_own_addresses in [true, false] {
            let mut lan = Lan::new(has_own_addresses, Some(host(254)));
            for client in (100..110).map(host) {
                lan.others.push(client);
                lan.deliver(0, Heard::Answer(client));
            }
            lan.run(10);
            lan.others.clear();
            assert!((0..50).all(|_| lan.run(1) == [Some(Answered); 2]));
        }
    }

    #[test]
    fn standby_learns_of_a_client_from_the_holder() {
        let mut lan = Lan::new(true, None);
        lan.others.push(host(100));
        lan.deliver(0, Heard::Question { sender: host(100), target: FLOATING });
        lan.run(3);
        lan.blocked = Some(0);
        assert_eq!(lan.run(MISSES_MAX), [Some(Silent), Some(Answered)]);
    }

    #[test]
    fn link_local_host_counts_only_if_it_uses_the_floating_address() {
        let [floating, other] = ["fe80::1", "fe80::7"].map(|ip| ip.parse().unwrap());
        let sources = vec![Subnet::parse("fe80::11/64", "lan").unwrap()];
        let scope = Scope { sources, floating: [floating].into(), ..Scope::default() };
        for (target, expected) in [(other, Unanswered), (floating, Answered)] {
            let mut survey = Survey::new(false);
            survey.meet(&scope, [other]);
            survey.hear(&scope, Heard::Question { sender: other, target });
            survey.hear(&scope, Heard::Answer(other));
            assert_eq!(survey.verdict(), Some(expected));
        }
    }

    #[test]
    fn port_that_only_receives_or_is_in_another_vlan_is_not_proven() {
        let mut lan = Lan::new(true, None);
        lan.blocked = Some(0);
        lan.deliver(0, Heard::Question { sender: host(12), target: FLOATING });
        lan.deliver(0, Heard::Answer([10, 7, 7, 7].into()));
        assert_eq!(lan.run(1), [Some(Unanswered); 2]);
    }
}
