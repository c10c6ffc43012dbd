//! Checks whether this machine could hold a floating address. Sends no packet and changes nothing.

use std::collections::BTreeMap;

use leaseward_os::netlink::Netlink;
use leaseward_state::server::FloatingAddress;

use super::error::{AddressError, failed};
use super::link::{Links, Subnet};

/// The interface that an address would be assigned to.
pub(crate) struct Inspection {
    pub(crate) interface: String,
    /// Whether the interface is up and has a carrier.
    pub(crate) running: bool,
    /// Whether one of the interface's own subnets contains the address.
    pub(crate) in_subnet: bool,
}

/// Chooses the interface as a claim would. `interfaces` is the setting `machine.interfaces`.
pub(crate) fn address(
    address: &FloatingAddress,
    interfaces: &BTreeMap<String, String>,
) -> Result<Inspection, AddressError> {
    let ip = super::parse(address)?;
    let links = Netlink::open(None)
        .and_then(|mut netlink| Links::read(&mut netlink))
        .map_err(failed("list the machine's addresses"))?;
    let subnets: Vec<_> = interfaces.iter().filter_map(|(subnet, name)| Subnet::parse(subnet, name)).collect();
    let link = links.choose(ip, address.interface.as_deref(), &subnets)?;
    Ok(Inspection {
        interface: link.name.clone(),
        running: link.fault.is_none(),
        in_subnet: links.in_subnet(&link.name, ip),
    })
}

/// Returns whether `text` is a valid key of `machine.interfaces`.
pub(crate) fn is_subnet(text: &str) -> bool {
    Subnet::parse(text, "").is_some()
}

/// Returns whether `nft` is installed where the network fence looks for it.
pub(crate) fn has_nft() -> bool {
    super::nft::PROGRAMS.iter().any(|path| std::path::Path::new(path).exists())
}
