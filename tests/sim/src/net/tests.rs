//! Tests transfer times on simulated links, using programs that only send and receive.

use std::path::Path;
use std::sync::{Arc, Mutex};

use leaseward_raft::runtime::simulation::Accept;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{connect, listen};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::host::Program;
use crate::world::{World, address};

/// Bytes that each stream carries.
const BYTES: usize = 2_000;

/// When the last byte of each stream was there.
type Arrivals = Arc<Mutex<Vec<WorldTime>>>;

fn receiver(arrivals: Arrivals) -> Program {
    Arc::new(move |host| {
        let arrivals = Arc::clone(&arrivals);
        Box::pin(async move {
            let mut listener = listen(&host).expect("the port is free");
            while let Ok((mut stream, _)) = listener.accept().await {
                let (host, arrivals) = (Arc::clone(&host), Arc::clone(&arrivals));
                tokio::spawn(async move {
                    let mut bytes = vec![0; BYTES];
                    stream.read_exact(&mut bytes).await.expect("nothing breaks here");
                    arrivals.lock().expect("no holder of this lock panics").push(host.now());
                });
            }
        })
    })
}

/// Sends on concurrent streams, in small writes.
fn sender(streams: usize) -> Program {
    Arc::new(move |host| {
        Box::pin(async move {
            let to = address(1).to_string();
            let mut connections = Vec::new();
            for _ in 0..streams {
                connections.push(connect(&host, &to).await.expect("the listener accepts"));
            }
            for stream in &mut connections {
                for _ in 0..BYTES / 100 {
                    stream.write_all(&[7; 100]).await.expect("nothing breaks here");
                }
            }
            // Dropping the streams would close them.
            std::future::pending::<()>().await;
        })
    })
}

/// Returns the transfer time in milliseconds. The bandwidths are in bytes per millisecond.
fn transfer_ms(streams: usize, forward: Option<u64>, reverse: Option<u64>) -> WorldTime {
    let mut world = World::new(1, &["from".to_owned(), "to".to_owned()], Path::new("/nowhere"));
    world.net.link(0, 1, |link| link.bytes_per_ms = forward);
    world.net.link(1, 0, |link| link.bytes_per_ms = reverse);
    let arrivals = Arrivals::default();
    world.install(1, receiver(Arc::clone(&arrivals)));
    world.boot(1);
    world.step();
    let began = world.now;
    world.install(0, sender(streams));
    world.boot(0);
    while world.now < began + 10 * SECOND {
        world.step();
        let arrivals = arrivals.lock().expect("no holder of this lock panics");
        if arrivals.len() == streams {
            return (arrivals.iter().max().copied().unwrap_or_default() - began) / MS;
        }
    }
    panic!("not everything is there after ten seconds");
}

#[test]
fn streams_share_a_links_bandwidth() {
    // The handshake's round trip, and the delay of the last packet.
    let latency = 15;
    let unlimited = transfer_ms(2, None, None);
    assert!(unlimited <= latency, "an unlimited link: {unlimited} ms");
    let first = transfer_ms(1, Some(10), None);
    assert!((200..=200 + latency).contains(&first), "2,000 bytes at ten in a millisecond: {first} ms");
    let two = transfer_ms(2, Some(10), None);
    assert!((400..=400 + latency).contains(&two), "two such streams on one link: {two} ms");
    let other = transfer_ms(2, None, Some(10));
    assert!(other <= latency, "only the reverse direction is limited: {other} ms");
}
