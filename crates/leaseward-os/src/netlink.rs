//! Exchanges netlink messages with the kernel. See netlink(7).
//!
//! Callers encode the few messages that they need, so the attributes that a newer kernel adds cannot break a reading.
//! A call blocks for tens of microseconds, or longer for a large table, or while another process reconfigures the
//! network.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

const HEADER: usize = 16;

/// The kernel sends no larger datagram.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

/// A netlink socket in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl Netlink {
    /// Opens a socket. Without a protocol, it is for links, addresses and routes.
    ///
    /// # Errors
    /// The kernel lacks the protocol.
    pub fn open(protocol: Option<Protocol>) -> io::Result<Self> {
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        Ok(Self { socket, buffer: vec![0; DATAGRAM_BYTES_MAX] })
    }

    /// Sends a request, and passes the body of each response to `each`.
    ///
    /// # Errors
    /// The kernel's error. `Interrupted` means that a table changed while it was dumped, so entries may be missing.
    pub fn request(&mut self, kind: u16, flags: i32, body: &[u8], mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK | flags) as u16;
        let length = (HEADER + body.len()) as u32;
        // Each exchange is read to its end, so it needs no sequence number.
        let request = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body];
        send(&self.socket, &request.concat(), SendFlags::empty())?;

        let mut is_interrupted = false;
        loop {
            // The kernel queues the next response before `send` or `recv` returns.
            let (length, _) = recv(&self.socket, &mut self.buffer[..], RecvFlags::DONTWAIT)?;
            for (kind, flags, body) in messages(&self.buffer[..length]) {
                is_interrupted |= flags & libc::NLM_F_DUMP_INTR != 0;
                if kind != libc::NLMSG_ERROR && kind != libc::NLMSG_DONE {
                    each(body);
                    continue;
                }
                return match u32_at(body, 0).unwrap_or(0).cast_signed() {
                    0 if is_interrupted => Err(io::ErrorKind::Interrupted.into()),
                    0 => Ok(()),
                    errno => Err(io::Error::from_raw_os_error(errno.saturating_neg())),
                };
            }
        }
    }
}

/// Returns the type, the flags and the body of each message in a datagram.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (i32, i32, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32_at(bytes, 0)? as usize;
        let message = (u16_at(bytes, 4)?.into(), u16_at(bytes, 6)?.into(), bytes.get(HEADER..length)?);
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Encodes an attribute.
#[must_use]
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns the value of the first attribute of this type.
#[must_use]
pub fn find_attribute(mut bytes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(bytes, 0)?);
        let value = bytes.get(4..length)?;
        if u16_at(bytes, 2)? & libc::NLA_TYPE_MASK as u16 == kind {
            return Some(value);
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
}

/// Reads a number in the host's byte order.
#[must_use]
pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes.get(offset..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_is_found_after_padding_and_not_in_a_truncated_list() {
        let list = [attribute(3, b"lo\0"), attribute(4, &[7; 4])].concat();
        assert_eq!([3, 4, 5].map(|kind| find_attribute(&list, kind)), [Some(&b"lo\0"[..]), Some(&[7; 4]), None]);
        assert_eq!(find_attribute(&list[..list.len() - 1], 4), None);
        assert_eq!(find_attribute(&[0; 8], 0), None);
    }

    #[test]
    fn socket_serves_a_dump_after_a_refusal() {
        let mut netlink = Netlink::open(None).unwrap();
        let missing = [&[0; 4][..], &i32::MAX.to_ne_bytes(), &[0; 8]].concat();
        let refusal = netlink.request(libc::RTM_GETLINK, 0, &missing, |_| ()).unwrap_err();
        assert_eq!(refusal.raw_os_error(), Some(libc::ENODEV));

        let mut has_loopback = false;
        let note = |link: &[u8]| has_loopback |= find_attribute(&link[16..], libc::IFLA_IFNAME) == Some(b"lo\0");
        let dumped = netlink.request(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; 16], note);
        assert!(has_loopback, "{dumped:?}");
    }
}
