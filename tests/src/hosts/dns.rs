//! A DNS server on the clients' host, which can fail. It resolves `ip-10-77-0-1.test` to 10.77.0.1.
//!
//! Only hosts with their own `/etc` use it. The machine's resolver is never changed or queried.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::CLIENT;
use super::network::Network;

const HEADER_BYTES: usize = 12;

/// How the server treats queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Works,
    Fails,
    Silent,
}

/// The server. It stops when it is dropped.
#[derive(Debug)]
pub(crate) struct Dns(Arc<Mutex<Mode>>);

impl Dns {
    pub(super) fn start(network: &Network) -> Self {
        let socket = network.within(CLIENT, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53))).expect("a free port");
        socket.set_read_timeout(Some(Duration::from_millis(500))).expect("a valid timeout");
        let dns = Self(Arc::new(Mutex::new(Mode::Works)));
        let mode = Arc::downgrade(&dns.0);
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Some(mode) = mode.upgrade() {
                let Ok((length, from)) = socket.recv_from(&mut query) else { continue };
                let mode = *mode.lock().expect("the lock is not poisoned");
                if let Some(response) = respond(&query[..length], mode).filter(|_| mode != Mode::Silent) {
                    socket.send_to(&response, from).ok();
                }
            }
        });
        dns
    }

    pub(crate) fn set(&self, mode: Mode) {
        *self.0.lock().expect("the lock is not poisoned") = mode;
    }
}

/// Makes the host with this `/etc` use the server at `address`.
pub(super) fn configure(etc: &Path, address: IpAddr) {
    fs::write(etc.join("resolv.conf"), format!("nameserver {address}\n")).expect("a file");
    fs::write(etc.join("nsswitch.conf"), "passwd: files\ngroup: files\nhosts: files dns\n").expect("a file");
}

/// Returns the name that resolves to an address.
pub(super) fn name_of(address: IpAddr) -> String {
    format!("ip-{}.test", address.to_string().replace('.', "-"))
}

fn respond(query: &[u8], mode: Mode) -> Option<Vec<u8>> {
    let name = query.get(HEADER_BYTES..)?;
    let label = std::str::from_utf8(name.get(1..=usize::from(*name.first()?))?).ok()?;
    // The name ends with a zero, and is followed by the type and the class.
    let question = name.get(..name.iter().position(|byte| *byte == 0)? + 5)?;
    let address = label.trim_start_matches("ip-").replace('-', ".").parse::<Ipv4Addr>().ok();
    let address = address.filter(|_| mode == Mode::Works && question.ends_with(&[0, 1, 0, 1]));
    let status = if mode == Mode::Works { 0x80 } else { 0x82 };
    let mut response = vec![query[0], query[1], 0x85, status, 0, 1, 0, u8::from(address.is_some()), 0, 0, 0, 0];
    response.extend(question);
    if let Some(address) = address {
        // A pointer to the name, type A, class IN, a TTL of 0 and the length.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        response.extend(address.octets());
    }
    Some(response)
}
