//! The one validator of a server spec: the rules that hold on every machine.
//!
//! A spec file is checked when it is read, a command before it is proposed, and an order before the agent carries it
//! out. `State::apply` does not use these rules, so a log that holds a spec of an earlier release replays unchanged.
//! Such a spec is a problem in the status.
//!
//! Invariant: a rule refuses only what cannot work. Agents apply it to stored specs too, so a rule of style would stop
//! a working server. Those belong to the file format.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Component, Path};

use super::kind::{OcfResource, Reload, ServerKind};
use super::spec::{HealthCheck, Probe, ResourceLimits, ServerSpec};
use crate::process::{check_command, check_env_file, check_environment, check_file, check_optional, check_texts};

/// The highest value that the kernel takes for `pids.max`.
const PROCESSES_MAX: u32 = 1 << 22;

impl ServerSpec {
    /// Checks that an agent can run the spec, on a machine that has its programs, users and devices.
    ///
    /// # Errors
    /// The first key that is wrong, and the fix.
    pub fn check_runnable(&self) -> Result<(), String> {
        self.check_readable()?;
        self.check_process()?;
        self.check_mounts()?;
        self.check_network()?;
        check_limits(self.limits)?;
        check_file("state_file", self.state_file.as_deref())?;

        for (step, hook) in &self.hooks {
            let key = |part| format!("hooks.{}.{part}", step.name());
            check_command(&key("command"), &hook.command)?;
            check_optional(&key("user"), hook.user.as_ref())?;
            if hook.timeout_ms == 0 {
                return Err(format!("`{}` must be longer than 0s", key("timeout")));
            }
        }

        let Some(check) = &self.check else { return Ok(()) };
        if self.start_timeout_ms == 0 && self.kind.has_command() && check.probe != Probe::Process {
            return Err("`start_timeout` must be longer than 0s, because the server must pass `check` within it".into());
        }
        check_health(check)
    }

    fn check_process(&self) -> Result<(), String> {
        if self.kind.has_command() && self.command.first().is_none_or(String::is_empty) {
            return Err("`command` needs a program, such as [\"/usr/bin/pay\", \"--port\", \"80\"]; only a spec with \
                        `unit`, `ocf`, `vips` or `mounts` can omit it"
                .into());
        }
        check_texts("command", &self.command)?;
        if !self.stop_command.is_empty() {
            check_command("stop", &self.stop_command)?;
        }
        if let Some(Reload::Command(command)) = &self.reload {
            check_command("reload", command)?;
        }

        check_environment(&self.environment)?;
        check_env_file(self.env_file.as_deref())?;
        check_optional("cwd", self.directory.as_ref())?;
        check_optional("user", self.user.as_ref())?;
        match &self.kind {
            ServerKind::Forking { pid_file } => check_file("pid_file", pid_file.as_deref()),
            ServerKind::Ocf(resource) => check_ocf(resource),
            ServerKind::Simple | ServerKind::ResourcesOnly => Ok(()),
        }
    }

    fn check_mounts(&self) -> Result<(), String> {
        for mount in &self.mounts {
            let is_below_root = Path::new(&mount.at).components().any(|part| matches!(part, Component::Normal(_)));
            if !mount.at.starts_with('/') || !is_below_root {
                return Err("`mounts.at` must be an absolute path below `/`".into());
            }
            if mount.device.is_empty() {
                return Err("`mounts` needs a `device`".into());
            }
            check_texts("mounts", [&mount.device, &mount.at, &mount.fs_type].into_iter().chain(&mount.options))?;
        }
        Ok(())
    }

    fn check_network(&self) -> Result<(), String> {
        for address in &self.addresses {
            let is_usable = |ip: IpAddr| !ip.is_unspecified() && !ip.is_multicast() && ip != Ipv6Addr::LOCALHOST;
            if !address.ip.parse().is_ok_and(is_usable) {
                return Err(format!("`vips.ip`: {} cannot be a floating address", address.ip.escape_debug()));
            }
        }

        // A hook may have its own names for interfaces.
        let of_addresses = self.addresses.iter().filter_map(|address| address.interface.as_ref());
        check_texts("vips.interface", of_addresses.clone())?;
        let of_addresses = of_addresses.filter(|_| !self.has_address_hook()).map(|name| ("vips", name));
        let of_routes = self.routes.iter().filter_map(|route| Some(("routes", route.interface.as_ref()?)));
        let is_forbidden = |c: char| matches!(c, '/' | ':') || c.is_ascii_whitespace();
        match of_addresses
            .chain(of_routes)
            .find(|(_, name)| !(1..16).contains(&name.len()) || name.contains(is_forbidden))
        {
            Some((key, _)) => Err(format!(
                "`{key}.interface` must be the name of a network interface, such as eth0: at most 15 bytes, without \
                 `:`, `/` or spaces"
            )),
            None => Ok(()),
        }
    }
}

fn check_limits(limits: ResourceLimits) -> Result<(), String> {
    if limits.memory_bytes == Some(0) || limits.cpu_percent == Some(0) || limits.processes == Some(0) {
        return Err("`limits` must be greater than 0; omit a key for no limit".into());
    }
    if limits.processes > Some(PROCESSES_MAX) {
        return Err(format!("`limits.processes` must be at most {PROCESSES_MAX}; omit it for no limit"));
    }
    Ok(())
}

fn check_ocf(resource: &OcfResource) -> Result<(), String> {
    let is_word = |text: &str| {
        text.starts_with(|c| c != '.') && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    if !resource.agent.split_once(':').is_some_and(|(provider, kind)| is_word(provider) && is_word(kind)) {
        return Err(format!("`ocf.agent` must be like \"heartbeat:anything\", not {:?}", resource.agent));
    }
    for (name, value) in &resource.params {
        if !is_word(name) {
            return Err(format!("`ocf.params`: {name:?} is not a valid parameter name"));
        }
        check_texts(&format!("ocf.params.{name}"), [value])?;
    }
    if resource.monitor_interval_ms == 0 || resource.monitor_timeout_ms == 0 {
        return Err("`ocf.monitor_interval` and `ocf.monitor_timeout` must be longer than 0s".into());
    }
    Ok(())
}

fn check_health(check: &HealthCheck) -> Result<(), String> {
    match &check.probe {
        Probe::Process => return Ok(()),
        Probe::Tcp(address) if !is_host_and_port(address) => {
            return Err("`check.address` needs a host and a port number, and nothing else: write host:port, such as \
                        127.0.0.1:8080"
                .into());
        }
        Probe::Tcp(_) => {}
        Probe::Http(url) => drop(HttpTarget::parse(url)?),
        Probe::Command { command, .. } => check_command("check.command", command)?,
    }
    if check.timeout_ms == 0 {
        return Err("`check.timeout` must be longer than 0s".into());
    }
    Ok(())
}

/// Returns whether the standard library can resolve an address, given the right name service.
fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "._-".contains(c));
    // The resolver takes an IPv6 address without brackets, and only then the name of an interface as its zone.
    let (ip, zone) = host.split_once('%').map_or((host, None), |(ip, zone)| (ip, Some(zone)));
    let is_ipv6 = ip.parse::<Ipv6Addr>().is_ok() && zone.is_none_or(is_name);
    matches!(port.parse::<u16>(), Ok(1..)) && (is_name(host) || is_ipv6 || address.parse::<SocketAddr>().is_ok())
}

/// Where an HTTP check sends its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpTarget<'a> {
    /// The value of the `Host` header.
    pub host: &'a str,
    /// The `host:port` to connect to.
    pub address: String,
    /// The path, with the query.
    pub path: &'a str,
}

impl<'a> HttpTarget<'a> {
    /// Parses the URL of a check.
    ///
    /// # Errors
    /// What is wrong. It does not quote the URL, which can hold a password.
    pub fn parse(url: &'a str) -> Result<Self, String> {
        let rest = url.strip_prefix("http://").ok_or("`check.url` must start with http://")?;
        if url.contains(|c: char| c.is_ascii_control() || c == ' ') {
            return Err(
                "`check.url` contains a space or a control character: remove it, or write a space as %20".into()
            );
        }

        let (host, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port { host.to_owned() } else { format!("{host}:80") };
        if !is_host_and_port(&address) {
            return Err("`check.url` must be http://host[:port][/path], such as http://127.0.0.1:8080/health; for a \
                        user and a password, use a check of type `command`"
                .into());
        }
        Ok(Self { host, address, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_host_and_a_port_number() {
        for address in ["127.0.0.1:80", "db-1.example.:5432", "[::1]:80", "::1:80", "[fe80::1%2]:80", "fe80::1%eth0:80"]
        {
            assert!(is_host_and_port(address), "{address}");
        }
        let wrong = ":8080,8080,localhost:http,h:8080/health,h:0,h:65536,http://h:80, h:80,h:80 ,*:80,h:1:2,[h]:80,::1";
        for address in wrong.split(',') {
            assert!(!is_host_and_port(address), "{address}");
        }
    }

    #[test]
    fn url_is_split_or_refused_without_being_quoted() {
        let split = |url| HttpTarget::parse(url).map(|it| format!("{} {} {}", it.host, it.address, it.path));
        assert_eq!(split("http://h:8/a?b").unwrap(), "h:8 h:8 /a?b");
        assert_eq!(split("http://[::1]").unwrap(), "[::1] [::1]:80 /");
        let wrong =
            "https://h/,h:8,http://,http://h/a ,http://h/\r\nX:,http://:80/,http://h:x/,http://h?a,http://u:secret@h/";
        for url in wrong.split(',') {
            assert!(split(url).is_err_and(|error| !error.contains("secret")), "{url:?}");
        }
    }
}
