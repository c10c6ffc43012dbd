//! Checks the routes that follow a server's floating addresses.

use std::fmt;
use std::net::IpAddr;

use super::spec::{FloatingRoute, HookStep, ServerSpec, is_link_local};
use crate::limits::ROUTES_MAX;
use crate::network::Route;

impl FloatingRoute {
    fn broken_rule(&self, spec: &ServerSpec) -> Option<&'static str> {
        let mut floating = spec.addresses.iter().filter_map(|address| address.ip.parse::<IpAddr>().ok());
        let is_other_family = |ip: IpAddr| ip.is_ipv4() != self.to.is_ipv4();
        let is_name = |name: &str| (1..16).contains(&name.len()) && !name.contains(['\0', '/', ' ']);
        Some(if Route::first_address(self.to, self.prefix) != Some(self.to) {
            "write `to` as a subnet whose host bits are zero, such as 10.1.0.0/16"
        } else if self.via.into_iter().chain(self.source).any(is_other_family) {
            "`to`, `via` and `source` must all be IPv4, or all be IPv6"
        } else if self.via.is_some_and(|via| via.is_unspecified() || via.is_multicast()) {
            "`via` must be the address of a gateway; omit it for a destination on the link"
        } else if self.interface.is_none() && self.via.is_none_or(is_link_local) {
            "set `interface`, because there is no `via`, or it is link-local"
        } else if self.interface.as_deref().is_some_and(|name| !is_name(name)) {
            "`interface` must be the name of a network interface"
        } else if matches!(self.table, Some(0 | 255)) {
            "`table` must not be 0 or 255, which belong to the kernel"
        } else if floating.clone().all(is_other_family) {
            "a route follows a floating address, so add one of the same family to `vips`"
        } else if self.source.is_some_and(|source| !floating.any(|ip| ip == source)) {
            "`source` must be one of the server's `vips`"
        } else if spec.hooks.contains_key(&HookStep::AddressAdd) {
            "`hooks.address_add` adds its own routes, so remove the route or the hook"
        } else {
            return None;
        })
    }
}

impl fmt::Display for FloatingRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route to {}/{}", self.to, self.prefix)?;
        self.via.iter().try_for_each(|via| write!(f, " via {via}"))
    }
}

impl ServerSpec {
    /// Checks the routes.
    ///
    /// # Errors
    /// The first route that no agent could add, and the fix.
    pub fn check_routes(&self) -> Result<(), String> {
        if self.routes.len() > ROUTES_MAX {
            return Err(format!("`routes` takes at most {ROUTES_MAX} routes; use a routing daemon for more"));
        }
        self.routes.iter().enumerate().try_for_each(|(index, route)| {
            let twice = self.routes[..index].contains(route).then_some("it is listed twice");
            route.broken_rule(self).or(twice).map_or(Ok(()), |rule| Err(format!("`routes`: {route}: {rule}")))
        })
    }
}
