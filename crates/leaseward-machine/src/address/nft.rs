//! The network fence: nftables rules that drop an address's packets after the server's deadline.
//!
//! A *guarded* address can send, receive and answer neighbour queries only while it is in the *allowed* set. The kernel
//! expires the elements of that set, so the fence needs no running process.
//!
//! Invariants:
//! - An address is guarded from before it is added until its removal is confirmed.
//! - Each change is one atomic batch, so a renewal leaves no gap.
//!
//! Out of scope: raw frames from this crate, which bypass netfilter (the announcer checks the deadline itself), and
//! suspend, during which element timeouts do not advance.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::error::{AddressError, failed};
use crate::limits::NFT_WAIT;

pub(super) const PROGRAMS: [&str; 3] = ["/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft"];

/// Creates the fence's tables, sets and rules. Idempotent.
const SETUP: &str = "\
add table inet leaseward
add set inet leaseward guarded4 { type ipv4_addr; }
add set inet leaseward guarded6 { type ipv6_addr; }
add set inet leaseward allowed4 { type ipv4_addr; flags timeout; }
add set inet leaseward allowed6 { type ipv6_addr; flags timeout; }
add chain inet leaseward in { type filter hook input priority -300; policy accept; }
add chain inet leaseward out { type filter hook output priority -300; policy accept; }
flush chain inet leaseward in
flush chain inet leaseward out
add rule inet leaseward in ip daddr @guarded4 ip daddr != @allowed4 drop
add rule inet leaseward in ip6 daddr @guarded6 ip6 daddr != @allowed6 drop
add rule inet leaseward out ip saddr @guarded4 ip saddr != @allowed4 drop
add rule inet leaseward out ip6 saddr @guarded6 ip6 saddr != @allowed6 drop
add table arp leaseward
add set arp leaseward guarded4 { type ipv4_addr; }
add set arp leaseward allowed4 { type ipv4_addr; flags timeout; }
add chain arp leaseward out { type filter hook output priority 0; policy accept; }
flush chain arp leaseward out
add rule arp leaseward out arp saddr ip @guarded4 arp saddr ip != @allowed4 drop
";

/// Sets up the fence without guarding an address. If this works, the other operations are supported too.
pub(super) async fn check() -> Result<(), AddressError> {
    run(SETUP).await.map(drop)
}

/// Returns whether the fence's tables exist but have lost rules.
pub(super) async fn lacks_rules() -> bool {
    let rules = |text: &str| text.lines().filter(|line| line.ends_with(" drop")).count();
    let listed = (run("list table inet leaseward\n").await, run("list table arp leaseward\n").await);
    matches!(listed, (Ok(inet), Ok(arp)) if rules(&inet) + rules(&arp) < rules(SETUP))
}

/// Guards addresses and lets the packets of each through for its lifetime. Returns whether the fence was missing.
pub(super) async fn allow(lifetimes: &[(IpAddr, Duration)]) -> Result<bool, AddressError> {
    // A link-local address may be listed for several interfaces, but a batch can replace an element only once.
    let lifetimes = BTreeMap::from_iter(lifetimes.iter().copied());
    apply(&lifetimes.into_iter().map(|(ip, lifetime)| allow_batch(ip, lifetime)).collect::<String>()).await
}

/// Stops the packets of a guarded address at once. Returns whether the fence was missing.
pub(super) async fn close(ip: IpAddr) -> Result<bool, AddressError> {
    apply(&close_batch(ip)).await
}

/// Stops guarding an address. Call it only when the address is not assigned on this machine.
pub(super) async fn unguard(ip: IpAddr) -> Result<(), AddressError> {
    apply(&unguard_batch(ip)).await.map(drop)
}

fn allow_batch(ip: IpAddr, lifetime: Duration) -> String {
    // Older kernels do not update the timeout of an existing element, so the batch deletes it and adds it again.
    // Deleting a missing element would fail the batch, so the element is added first.
    let element = format!("{{ {ip} timeout {}ms }}", lifetime.as_millis().max(1));
    for_each_family(ip, |family, version| {
        format!(
            "add element {family} leaseward guarded{version} {{ {ip} }}\n\
             add element {family} leaseward allowed{version} {element}\n\
             delete element {family} leaseward allowed{version} {{ {ip} }}\n\
             add element {family} leaseward allowed{version} {element}\n"
        )
    })
}

fn close_batch(ip: IpAddr) -> String {
    for_each_family(ip, |family, version| {
        format!(
            "add element {family} leaseward allowed{version} {{ {ip} timeout 1s }}\n\
             delete element {family} leaseward allowed{version} {{ {ip} }}\n"
        )
    })
}

fn unguard_batch(ip: IpAddr) -> String {
    for_each_family(ip, |family, version| {
        format!(
            "add element {family} leaseward guarded{version} {{ {ip} }}\n\
             delete element {family} leaseward guarded{version} {{ {ip} }}\n"
        )
    })
}

fn for_each_family(ip: IpAddr, lines: impl Fn(&str, u8) -> String) -> String {
    match ip {
        IpAddr::V4(_) => lines("inet", 4) + &lines("arp", 4),
        IpAddr::V6(_) => lines("inet", 6),
    }
}

/// Applies a batch, and sets up the fence only if the batch fails: on first use, or after another program has flushed
/// the ruleset. Returns whether the setup was needed.
async fn apply(batch: &str) -> Result<bool, AddressError> {
    match run(batch).await {
        Err(AddressError::Nft { .. }) => run(&format!("{SETUP}{batch}")).await.map(|_| true),
        done => done.map(|_| false),
    }
}

async fn run(batch: &str) -> Result<String, AddressError> {
    let program = PROGRAMS.into_iter().find(|path| Path::new(path).exists()).ok_or(AddressError::NoNft)?;
    let exchange = async {
        let mut command = Command::new(program);
        command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let mut input = child.stdin.take();
        if let Some(input) = &mut input {
            // If `nft` exits before it has read the batch, its stderr gives the cause below.
            let _ = input.write_all(batch.as_bytes()).await;
        }
        drop(input);
        child.wait_with_output().await
    };

    let Ok(output) = timeout(NFT_WAIT, exchange).await else {
        return Err(AddressError::Nft { why: format!("timed out after {NFT_WAIT:?}") });
    };
    let output = output.map_err(failed("run nft"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let why = stderr.lines().next().unwrap_or("no reason given").to_owned();
    if why.contains("Operation not permitted") {
        return Err(AddressError::NotAllowed { doing: "set the network fence".to_owned() });
    }
    Err(AddressError::Nft { why })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowance_is_renewed_in_one_batch() {
        let batch = allow_batch("fd09::100".parse().unwrap(), Duration::from_micros(2_500_900));
        let lines: Vec<&str> = batch.lines().collect();
        assert_eq!(
            lines,
            [
                "add element inet leaseward guarded6 { fd09::100 }",
                "add element inet leaseward allowed6 { fd09::100 timeout 2500ms }",
                "delete element inet leaseward allowed6 { fd09::100 }",
                "add element inet leaseward allowed6 { fd09::100 timeout 2500ms }",
            ]
        );
    }

    #[test]
    fn ipv4_fence_also_guards_arp_replies() {
        let batch = close_batch("10.9.0.100".parse().unwrap());
        assert_eq!(batch.lines().filter(|line| line.contains(" arp leaseward allowed4 ")).count(), 2);
    }
}
