//! Validates a server definition: refuses invalid specs, version conflicts and addresses that are in use.

use std::net::IpAddr;

use crate::feature::{ADDRESS_PREFIXES, GATEWAYS};
use crate::limits::SPEC_BYTES_MAX;
use crate::name::ServerName;
use crate::refusal::Refusal;
use crate::server::{FloatingAddress, ManagerKind, ServerSpec};
use crate::standby::spec::CheckKind;
use crate::state::State;

/// An address follows one server.
pub(super) fn check_addresses(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<(), Refusal> {
    for ip in &spec.unprobed {
        if !spec.addresses.iter().any(|address| address.ip.parse() == Ok(*ip)) {
            return Err(Refusal::Invalid(format!(
                "cannot skip the probe of {ip}: add it to the addresses of server/{name}"
            )));
        }
    }

    for (ip, prefix) in &spec.prefixes {
        let is_own = spec.addresses.iter().any(|address| address.ip.parse() == Ok(*ip));
        if !is_own || !(1..if ip.is_ipv4() { 32 } else { 128 }).contains(prefix) {
            return Err(Refusal::Invalid(format!("{ip}/{prefix} is not the subnet of an address of server/{name}")));
        }
    }

    // Only the server's lease keeps an address on one machine, so two servers cannot share one.
    let parse = |address: &FloatingAddress| address.ip.parse::<IpAddr>().ok();
    let collide = |a: &FloatingAddress, b: &FloatingAddress| match state.feature_level() {
        GATEWAYS.. => a.collides_with(b),
        ADDRESS_PREFIXES.. => a.ip == b.ip || parse(a).is_some() && parse(a) == parse(b),
        _ => a.ip == b.ip,
    };
    for (i, address) in spec.addresses.iter().enumerate() {
        let has_address = |spec: &ServerSpec| spec.addresses.iter().any(|other| collide(other, address));
        if spec.addresses[..i].iter().any(|other| collide(other, address)) {
            return Err(Refusal::Invalid(format!("address {} is listed twice", address.ip)));
        }
        let mut others = state.servers().filter(|(other, _)| *other != name);
        if let Some((other, _)) = others.find(|(_, other)| has_address(&other.spec)) {
            return Err(Refusal::InUse {
                kind: "address".into(),
                name: address.ip.clone(),
                why: format!("server/{other} already uses it: give one of the servers another address"),
            });
        }
    }

    state.releasing_server(name, spec).map_or(Ok(()), |(other, address)| {
        Err(Refusal::InUse {
            kind: "address".into(),
            name: address.ip.clone(),
            why: format!(
                "server/{other} has not released it yet: try again, or see `leaseward explain server/{other}`"
            ),
        })
    })
}

/// A standby check needs an agent to run it, and a server that is free to choose its machine.
pub(super) fn check_standby(spec: &ServerSpec) -> Result<(), Refusal> {
    CheckKind::ALL.into_iter().try_for_each(|kind| {
        let (Some(check), key) = (kind.of(spec), kind.key()) else { return Ok(()) };
        let conflict = match kind {
            _ if spec.manager == ManagerKind::Ssh => {
                Some(format!("a control script cannot run `{key}`: remove it, or `manager = \"ssh\"`"))
            }
            CheckKind::Standby if spec.per_machine => {
                Some("with `per_machine`, no machine is a standby: replace `standby_check` with `check`".to_owned())
            }
            CheckKind::Preference if spec.per_machine || spec.with_service.is_some() => Some(format!(
                "a server that is `per_machine` or runs `with` a service does not choose its machine: remove `{key}`"
            )),
            _ => None,
        };
        check.broken_rule(kind).or(conflict).map_or(Ok(()), |reason| Err(Refusal::Invalid(reason)))
    })
}

/// Only a server that is free to choose its machine is ever displaced.
pub(super) fn check_preemptible(spec: &ServerSpec) -> Result<(), Refusal> {
    if spec.preemptible && (spec.per_machine || spec.with_service.is_some()) {
        let reason = "a server that is `per_machine` or runs `with` a service is never displaced: remove `preemptible`";
        return Err(Refusal::Invalid(reason.into()));
    }
    Ok(())
}

pub(super) fn check_spec(spec: &ServerSpec) -> Result<(), Refusal> {
    spec.check_readable().and_then(|()| spec.check_routes()).map_err(Refusal::Invalid)?;
    if spec.kind.has_command() && spec.command.first().is_none_or(String::is_empty) {
        return Err(Refusal::Invalid("a server needs a command".into()));
    }
    let texts = spec.command.iter().chain(&spec.stop_command).map(String::len).sum::<usize>()
        + spec.stored_environment_len()
        + spec.hooks.values().map(crate::server::Hook::stored_len).sum::<usize>()
        + spec.mounts.iter().flat_map(|mount| &mount.options).map(String::len).sum::<usize>()
        + spec.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    if texts > SPEC_BYTES_MAX {
        return Err(Refusal::Invalid(format!("a server spec may contain at most {SPEC_BYTES_MAX} bytes of text")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Announce;
    use crate::{ClusterMillis, Command, Entry, Reply, Term, UnixMillis};

    /// Defines a server for each address, and returns which of them are refused.
    fn refused<const N: usize>(level: u32, addresses: [(&str, Option<&str>); N]) -> [bool; N] {
        let mut state = State::at_level(level);
        addresses.map(|(ip, interface)| {
            let (mut spec, announce) = (ServerSpec::new(vec!["/bin/true".to_owned()]), Announce::BeforeStart);
            let (ip, interface) = (ip.into(), interface.map(Into::into));
            spec.addresses.push(FloatingAddress { ip, interface, announce, tickle: false, network_fence: false });
            let server = format!("s{}", state.revision().0).parse().unwrap();
            let put = Command::PutServer { server, spec: spec.into(), if_version: None };
            let (revision, request) = (state.revision().next(), put.into());
            let entry = Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request };
            matches!(state.apply(&entry).reply, Reply::Refused(_))
        })
    }

    #[test]
    fn two_spellings_of_one_address_conflict_once_every_node_compares_them() {
        for level in [ADDRESS_PREFIXES - 1, ADDRESS_PREFIXES, GATEWAYS] {
            let addresses = ["fd00::a", "fd00::b", "FD00:0::A"].map(|ip| (ip, None));
            assert_eq!(refused(level, addresses), [false, false, level >= ADDRESS_PREFIXES]);
        }
    }

    #[test]
    fn only_a_link_local_address_may_be_on_several_interfaces() {
        let on_each = |ip| [Some("lan"), Some("dmz"), Some("lan"), None].map(|interface| (ip, interface));
        assert_eq!(refused(GATEWAYS, on_each("fe80::1")), [false, false, true, true]);
        assert_eq!(refused(GATEWAYS, on_each("fd00::1")), [false, true, true, true]);
        assert_eq!(refused(GATEWAYS - 1, on_each("fe80::1")), [false, true, true, true]);
    }
}
