//! Counts the client connections that a drain waits for, from the kernel's TCP tables.
//!
//! Invariant: a connection counts for as long as its client may be waiting for a response.

/// Returns how many connections to these ports of this machine are open.
pub(super) fn sessions(ports: &[u16]) -> usize {
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().flat_map(std::fs::read_to_string).map(|text| open_in(&text, ports)).sum()
}

pub(crate) fn open_in(text: &str, ports: &[u16]) -> usize {
    /// `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`. A client that has closed its side may still wait for a response.
    const OPEN: [&str; 2] = ["01", "08"];
    let is_ours = |line: &&str| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, state) = (fields.next().unwrap_or_default(), fields.nth(1).unwrap_or_default());
        let port = local.rsplit(':').next().and_then(|port| u16::from_str_radix(port, 16).ok());
        OPEN.contains(&state) && port.is_some_and(|port| ports.contains(&port))
    };
    text.lines().skip(1).filter(is_ours).count()
}
