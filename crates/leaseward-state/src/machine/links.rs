//! Decides which of the faults that a machine reports affect a server.
//!
//! Invariant: unanswered probes count against a machine only while another candidate's are answered. Otherwise the
//! link may merely have no neighbour, or the fault is shared, and no machine is better.

use std::collections::BTreeMap;

use crate::feature::GATEWAYS;
use crate::name::MachineName;
use crate::network::{ExpectedAddress, FaultyLink, LinkFault, NetworkReport, Route};
use crate::server::{FloatingAddress, HookStep, ServerSpec};
use crate::state::State;

impl State {
    /// Returns the worst fault that affects a server's addresses or routes on a machine. An address that the running
    /// server has yet to get does not count, because a move would interrupt those that work.
    #[must_use]
    pub fn link_fault(&self, machine: &MachineName, spec: &ServerSpec) -> Option<FaultyLink<'_>> {
        let (_, report) = self.machines.networks.get(machine)?;
        let worst = |spec: &ServerSpec| {
            let faults = self.faults_of(machine, report, spec).filter_map(|(link, counts)| counts.then_some(link));
            faults.max_by_key(|link| link.fault.severity())
        };
        worst(spec).and_then(|_| worst(&self.without_unclaimed(machine, spec)))
    }

    /// Returns whether a machine has yet to test a link that works on another candidate. After a boot, its switch port
    /// may still be blocked.
    #[must_use]
    pub fn awaits_link_test(&self, machine: &MachineName, spec: &ServerSpec) -> bool {
        let report = self.machines.networks.get(machine).map(|(_, report)| report);
        let has_result = |address| report.is_some_and(|report| report.fault_of(address).is_some());
        managed(spec).any(|address| !has_result(address) && self.works_elsewhere(machine, spec, address))
    }

    /// Returns, by interface, the faults in a machine's report that affect a server which may run there. A link whose
    /// neighbours have stopped answering is among them, even if no other machine is better.
    #[must_use]
    pub fn service_faults<'a>(
        &self,
        machine: &MachineName,
        report: &'a NetworkReport,
    ) -> BTreeMap<&'a str, FaultyLink<'a>> {
        self.links_where(machine, report, |fault, counts| counts || fault == LinkFault::Silent)
    }

    /// Returns the links in a machine's report of which no test shows whether they forward.
    #[must_use]
    pub fn untested_links<'a>(
        &self,
        machine: &MachineName,
        report: &'a NetworkReport,
    ) -> BTreeMap<&'a str, FaultyLink<'a>> {
        self.links_where(machine, report, |fault, counts| !counts && fault != LinkFault::Silent)
    }

    /// Returns the floating addresses that a machine may get.
    pub(crate) fn expected_addresses(&self, machine: &MachineName) -> Vec<ExpectedAddress> {
        let specs = self.specs_for(machine).filter(|_| self.feature_level() >= GATEWAYS);
        let addresses = specs.flat_map(|spec| managed(spec).map(move |address| (spec, address)));
        let expected = addresses.filter_map(|(spec, address)| {
            let ip = address.ip.parse().ok()?;
            let prefix = spec.prefixes.get(&ip).copied();
            let subnet = |ip| Route::first_address(ip, prefix?);
            let routes = spec.routes.iter().filter(|it| it.interface.is_none() || it.interface == address.interface);
            let gateway = routes.filter_map(|it| it.via).find(|via| subnet(ip).is_some() && subnet(*via) == subnet(ip));
            Some(ExpectedAddress { ip, interface: address.interface.clone(), gateway })
        });
        expected.collect()
    }

    fn links_where<'a>(
        &self,
        machine: &MachineName,
        report: &'a NetworkReport,
        is_wanted: impl Fn(LinkFault, bool) -> bool,
    ) -> BTreeMap<&'a str, FaultyLink<'a>> {
        if report.faults.is_empty() && report.routes.is_empty() {
            return BTreeMap::new();
        }
        let faults = self.specs_for(machine).flat_map(|spec| self.faults_of(machine, report, spec));
        faults.filter(|(link, counts)| is_wanted(link.fault, *counts)).map(|(link, _)| (link.interface, link)).collect()
    }

    /// Returns the faults of a server's links, each with whether it counts against the machine.
    fn faults_of<'a>(
        &self,
        machine: &MachineName,
        report: &'a NetworkReport,
        spec: &ServerSpec,
    ) -> impl Iterator<Item = (FaultyLink<'a>, bool)> {
        let of_addresses = managed(spec).filter_map(move |address| {
            let link = report.fault_of(address).filter(|link| link.fault != LinkFault::Answered)?;
            let counts = match link.fault {
                LinkFault::Untestable => false,
                LinkFault::Silent | LinkFault::Unanswered => self.works_elsewhere(machine, spec, address),
                _ => true,
            };
            Some((link, counts))
        });
        of_addresses.chain(report.route_faults(spec).map(|link| (link, true)))
    }

    /// Returns whether another candidate is alive, and reaches its neighbours on the link of an address.
    fn works_elsewhere(&self, machine: &MachineName, spec: &ServerSpec, address: &FloatingAddress) -> bool {
        self.network_reports().any(|(name, report)| {
            name != machine
                && report.fault_of(address).is_some_and(|link| link.fault == LinkFault::Answered)
                && self.machine(name).is_some_and(|other| other.suspected.is_none())
                && self.is_candidate(name, spec)
        })
    }

    /// Returns the specs of the servers with addresses that run on a machine, or may run there.
    fn specs_for(&self, machine: &MachineName) -> impl Iterator<Item = &ServerSpec> {
        let servers = self.servers().map(|(_, server)| server).filter(move |server| {
            let runs_here = server.assignment().is_some_and(|at| at.machine == *machine);
            !server.spec.addresses.is_empty() && (runs_here || self.is_candidate(machine, &server.spec))
        });
        servers.map(|server| &server.spec)
    }

    /// Returns whether a server's `candidates` and `labels` allow a machine.
    pub(crate) fn is_candidate(&self, machine: &MachineName, spec: &ServerSpec) -> bool {
        let label = |key| self.machine(machine).and_then(|machine| machine.profile.labels.get(key));
        let listed = if spec.candidates.is_empty() { &self.policy().candidates } else { &spec.candidates };
        (listed.is_empty() || listed.contains(machine))
            && spec.labels.iter().all(|(key, value)| label(key) == Some(value))
    }
}

/// Returns the addresses that the agent adds itself. An `address_add` hook manages its own interfaces.
fn managed(spec: &ServerSpec) -> impl Iterator<Item = &FloatingAddress> {
    spec.addresses.iter().filter(|_| !spec.hooks.contains_key(&HookStep::AddressAdd))
}
