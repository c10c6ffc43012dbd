//! Builds and parses ARP (IPv4) and neighbour discovery (IPv6) frames. The interface adds any VLAN tag.
//!
//! Invariants:
//! - A probe has an unspecified sender address, so it changes no neighbour cache.
//! - An announcement updates every cache that already has an entry for the address.
//! - The announcement of a router says that it is one. A host would otherwise delete its routes through that address
//!   (RFC 4861, 7.2.5).
//!
//! The frames are those of RFC 5227 and RFC 4861, but the timing is not. Their probes take seconds, because two hosts
//! may want an address at once, which the lease rules out.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
const BROADCAST: Mac = Mac([0xff; 6]);
const ZERO_MAC: Mac = Mac([0; 6]);

const ARP_REQUEST: u16 = 1;
const ARP_REPLY: u16 = 2;

const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOURCE_LINK_ADDRESS: u8 = 1;
const TARGET_LINK_ADDRESS: u8 = 2;

/// Length of an Ethernet header, of an IPv6 header, and of a solicitation without options.
const ETHERNET: usize = 14;
const IPV6_HEADER: usize = 40;
const NEIGHBOUR: usize = 24;

/// The hardware address of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// What another host has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Heard {
    /// It has answered for this address.
    Answer(IpAddr),
    /// It has asked for an address. The sender of a probe is unspecified.
    Question { sender: IpAddr, target: IpAddr },
}

/// Returns what an ARP frame says, and which hardware address has sent it.
pub(crate) fn heard_in_arp(frame: &[u8]) -> Option<(Heard, Option<Mac>)> {
    let (sender, mac) = arp_claim(frame)?;
    let target = IpAddr::from(*frame.get(38..)?.first_chunk::<4>()?);
    let is_reply = frame[20..22] == ARP_REPLY.to_be_bytes();
    Some((if is_reply { Heard::Answer(sender) } else { Heard::Question { sender, target } }, Some(mac)))
}

/// Returns what an ICMPv6 message from `sender` says, if it belongs to neighbour discovery.
pub(crate) fn heard_in_discovery(message: &[u8], sender: IpAddr) -> Option<(Heard, Option<Mac>)> {
    let target = || Some(IpAddr::from(*message.get(8..)?.first_chunk::<16>()?));
    let heard = match *message.first()? {
        ADVERTISEMENT => Heard::Answer(target()?),
        SOLICITATION => Heard::Question { sender, target: target()? },
        _ => return None,
    };
    Some((heard, None))
}

/// Returns the multicast group to which solicitations for `ip` are sent.
pub(super) fn solicited_group(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = ip.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

/// Returns a probe that asks whether any host has `ip`.
pub(super) fn probe(local_mac: Mac, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => arp(local_mac, ARP_REQUEST, Ipv4Addr::UNSPECIFIED, ZERO_MAC, ip),
        IpAddr::V6(ip) => solicitation(local_mac, Ipv6Addr::UNSPECIFIED, ip),
    }
}

/// Returns an ordinary request for the hardware address of `ip`; none if the families differ.
pub(super) fn query(local_mac: Mac, source: IpAddr, ip: IpAddr) -> Option<Vec<u8>> {
    match (source, ip) {
        (IpAddr::V4(source), IpAddr::V4(ip)) => Some(arp(local_mac, ARP_REQUEST, source, ZERO_MAC, ip)),
        (IpAddr::V6(source), IpAddr::V6(ip)) => Some(solicitation(local_mac, source, ip)),
        _ => None,
    }
}

/// Returns the sender of an ARP frame.
pub(crate) fn arp_claim(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let ip: [u8; 4] = frame.get(28..32)?.try_into().ok()?;
    Some((ip.into(), arp_sender(frame, ip.into())?))
}

/// Returns the target of an ICMPv6 message that is a neighbour advertisement with a hardware address.
pub(crate) fn advertised_claim(message: &[u8]) -> Option<(IpAddr, Mac)> {
    let ip: [u8; 16] = message.get(8..NEIGHBOUR)?.try_into().ok()?;
    let is_advertisement =
        message[0] == ADVERTISEMENT && message.get(NEIGHBOUR..NEIGHBOUR + 2)? == [TARGET_LINK_ADDRESS, 1];
    is_advertisement.then_some((ip.into(), mac_at(message, NEIGHBOUR + 2)?))
}

/// Returns the frames that announce that `local_mac` now has `ip`.
pub(crate) fn announcements(local_mac: Mac, ip: IpAddr, is_router: bool) -> Vec<Vec<u8>> {
    match ip {
        // Send a request and a reply, because some hosts accept only one form. Linux treats a reply as gratuitous only
        // if its target is its sender.
        IpAddr::V4(ip) => {
            vec![arp(local_mac, ARP_REQUEST, ip, ZERO_MAC, ip), arp(local_mac, ARP_REPLY, ip, local_mac, ip)]
        }
        IpAddr::V6(ip) => vec![advertisement(local_mac, ip, is_router)],
    }
}

/// Returns the hardware address that claims `ip` in this frame, if any.
pub(crate) fn holder(frame: &[u8], ip: IpAddr) -> Option<Mac> {
    match ip {
        IpAddr::V4(ip) => arp_sender(frame, ip),
        IpAddr::V6(ip) => advertiser(frame, ip),
    }
}

fn ethernet(to: Mac, from: Mac, kind: u16) -> Vec<u8> {
    [&to.0[..], &from.0, &kind.to_be_bytes()].concat()
}

fn arp(local_mac: Mac, operation: u16, sender: Ipv4Addr, target_mac: Mac, target: Ipv4Addr) -> Vec<u8> {
    let mut frame = ethernet(BROADCAST, local_mac, ARP);

    // Hardware type Ethernet, protocol type IPv4, and the lengths of their addresses.
    frame.extend([0, 1, 8, 0, 6, 4]);
    frame.extend(operation.to_be_bytes());
    frame.extend(local_mac.0);
    frame.extend(sender.octets());
    frame.extend(target_mac.0);
    frame.extend(target.octets());
    frame
}

fn arp_sender(frame: &[u8], ip: Ipv4Addr) -> Option<Mac> {
    let is_ethernet = frame.get(12..20)? == [0x08, 0x06, 0, 1, 8, 0, 6, 4];
    (is_ethernet && frame.get(28..32)? == ip.octets()).then_some(mac_at(frame, 22)?)
}

/// With an unspecified source, as in duplicate address detection, the holder answers to all nodes.
fn solicitation(local_mac: Mac, source: Ipv6Addr, ip: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = ip.octets();
    let mut message = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    message.extend(ip.octets());
    if !source.is_unspecified() {
        message.extend([SOURCE_LINK_ADDRESS, 1]);
        message.extend(local_mac.0);
    }
    neighbour(local_mac, Mac([0x33, 0x33, 0xff, a, b, c]), source, solicited_group(ip), message)
}

fn advertisement(local_mac: Mac, ip: Ipv6Addr, is_router: bool) -> Vec<u8> {
    const ROUTER: u8 = 0x80;
    const OVERRIDE: u8 = 0x20;
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let mut message = vec![ADVERTISEMENT, 0, 0, 0, if is_router { ROUTER | OVERRIDE } else { OVERRIDE }, 0, 0, 0];
    message.extend(ip.octets());
    message.extend([TARGET_LINK_ADDRESS, 1]);
    message.extend(local_mac.0);
    neighbour(local_mac, Mac([0x33, 0x33, 0, 0, 0, 1]), ip, all_nodes, message)
}

fn neighbour(local_mac: Mac, to: Mac, source: Ipv6Addr, destination: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    // Neighbours drop a message that a router may have forwarded, so the hop limit must be 255.
    const HOPS: u8 = 255;
    let length = u16::try_from(message.len()).expect("a neighbour discovery message is shorter than 64 KiB");
    let sum = checksum(&[&pseudo_header(source, destination, ICMPV6, length), &message]);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut frame = ethernet(to, local_mac, IPV6);
    frame.extend(ipv6_header(source, destination, ICMPV6, HOPS, length));
    frame.extend(message);
    frame
}

fn advertiser(frame: &[u8], ip: Ipv6Addr) -> Option<Mac> {
    let header = frame.get(ETHERNET..ETHERNET + IPV6_HEADER)?;
    let message = frame.get(ETHERNET + IPV6_HEADER..)?;
    let is_advertisement =
        frame[12..14] == IPV6.to_be_bytes() && header[6] == ICMPV6 && *message.first()? == ADVERTISEMENT;
    if !is_advertisement || message.get(8..NEIGHBOUR)? != ip.octets() {
        return None;
    }
    let named = message.get(NEIGHBOUR..NEIGHBOUR + 2) == Some(&[TARGET_LINK_ADDRESS, 1]);
    if named { mac_at(message, NEIGHBOUR + 2) } else { mac_at(frame, 6) }
}

fn mac_at(frame: &[u8], offset: usize) -> Option<Mac> {
    Some(Mac(frame.get(offset..offset + 6)?.try_into().ok()?))
}

/// Returns the IPv6 header for a payload of `length` bytes.
pub(super) fn ipv6_header(source: Ipv6Addr, destination: Ipv6Addr, next: u8, hops: u8, length: u16) -> Vec<u8> {
    let [high, low] = length.to_be_bytes();
    [&[0x60, 0, 0, 0, high, low, next, hops][..], &source.octets(), &destination.octets()].concat()
}

/// Returns the IPv6 pseudo-header, which is part of the payload's checksum.
pub(super) fn pseudo_header(source: Ipv6Addr, destination: Ipv6Addr, next: u8, length: u16) -> Vec<u8> {
    [&source.octets()[..], &destination.octets(), &u32::from(length).to_be_bytes(), &[0, 0, 0, next]].concat()
}

/// Returns the Internet checksum of parts of even length.
pub(super) fn checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.as_chunks().0);
    let mut sum: u32 = words.map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = Mac([2, 0, 0, 0, 0, 0x0a]);

    fn hex(frame: &[u8]) -> String {
        frame.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn arp_frames_byte_for_byte() {
        let head = |operation| format!("ffffffffffff02000000000a08060001080006040{operation:03x}02000000000a");
        let zero = "000000000000";
        assert_eq!(hex(&probe(OWN, ip("10.9.0.100"))), format!("{}00000000{zero}0a090064", head(1)));
        let announced: Vec<String> =
            announcements(OWN, ip("10.9.0.100"), false).iter().map(|frame| hex(frame)).collect();
        assert_eq!(announced[0], format!("{}0a090064{zero}0a090064", head(1)));
        assert_eq!(announced[1], format!("{}0a09006402000000000a0a090064", head(2)));
    }

    #[test]
    fn neighbour_discovery_byte_for_byte() {
        let group = "ff0200000000000000000001ff010100";
        let address = "fd090000000000000000000000010100";
        let (unspecified, all_nodes) = ("0".repeat(32), "ff020000000000000000000000000001");
        // The expected checksums were computed by an independent program.
        assert_eq!(
            hex(&probe(OWN, ip("fd09::1:100"))),
            format!("3333ff01010002000000000a86dd6000000000183aff{unspecified}{group}87007b9c00000000{address}")
        );
        assert_eq!(
            hex(&announcements(OWN, ip("fd09::1:100"), false)[0]),
            format!(
                "33330000000102000000000a86dd6000000000203aff{address}{all_nodes}8800588020000000{address}020102000000000a"
            )
        );
    }

    #[test]
    fn message_with_its_checksum_sums_to_zero() {
        let IpAddr::V6(address) = ip("fd09::1:100") else { unreachable!() };
        let frame = advertisement(OWN, address, true);
        assert_eq!(frame[58], 0xa0, "the Router and Override flags");
        let (source, destination) = (&frame[22..38], &frame[38..54]);
        assert_eq!(checksum(&[source, destination, &[0, 0, 0, 32, 0, 0, 0, ICMPV6], &frame[54..]]), 0);
    }

    #[test]
    fn holder_is_parsed_only_from_a_reply() {
        let (v4, v6) = (ip("10.9.0.100"), ip("fd09::100"));
        for address in [v4, v6] {
            assert_eq!(holder(&probe(OWN, address), address), None, "a probe claims nothing");
            for announced in announcements(OWN, address, false) {
                assert_eq!(holder(&announced, address), Some(OWN));
                assert_eq!(holder(&announced, if address == v4 { ip("10.9.0.101") } else { ip("fd09::101") }), None);
                for length in 0..announced.len() - 14 {
                    // A truncated frame may name no holder, but must not cause a panic.
                    let _ = holder(&announced[..length], address);
                }
            }
        }
        // Without the link-layer option, the holder is the frame's sender.
        assert_eq!(holder(&announcements(OWN, v6, false)[0][..78], v6), Some(OWN));
    }
}
