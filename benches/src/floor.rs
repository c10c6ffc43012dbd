//! Hardware baselines for disks and links: a durable 4 KiB write into a zero-filled file, and the minimum latency of a
//! config version.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use leaseward_tests::hosts::network::Network;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::figures::micros;

/// The unit of each write.
const BLOCK: usize = 4 << 10;

/// The number of blocks in a log.
const BLOCKS: u64 = 1_024;

/// Measures `fdatasync`.
pub(crate) fn fdatasync() -> Value {
    let dir = tempfile::tempdir().expect("a directory");
    let log = log(&dir.path().join("f")).expect("a log");
    let took = (0..500).map(|i| append(&log, i).expect("durable")).collect();
    json!({ "fdatasync_us": micros(took) })
}

/// Returns a connection from one host to another, which echoes each byte.
pub(crate) fn echo(network: &Network, from: &str, (to, address): (&str, IpAddr)) -> io::Result<TcpStream> {
    let listener = network.within(to, || TcpListener::bind((address, 0)))?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || -> io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut byte = [0];
        while stream.read(&mut byte)? > 0 {
            stream.write_all(&byte)?;
        }
        Ok(())
    });
    let stream = network.within(from, || TcpStream::connect((address, port)))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn round_trip(mut link: &TcpStream) -> io::Result<()> {
    link.write_all(&[1])?;
    link.read_exact(&mut [0])
}

/// Returns the minimum time for a small version on members that vote, of which the first leads. It adds up the leader's
/// log, that of the quicker follower, and then on each member the file and its directory. There are two round trips:
/// from the publisher through the leader to the members, and from the leader to a voter and back. The machine idles for
/// `rest` first.
///
/// # Errors
/// An I/O error.
pub(crate) fn version(disks: &[PathBuf], link: &TcpStream, trial: u64, rest: Duration) -> io::Result<Duration> {
    let logs = disks.iter().map(|disk| log(&disk.join("floor.log"))).collect::<io::Result<Vec<_>>>()?;
    std::thread::sleep(rest);
    let began = Instant::now();
    round_trip(link)?;
    append(&logs[0], trial)?;
    round_trip(link)?;
    std::thread::scope(|scope| {
        let (acknowledge, acknowledged) = mpsc::channel();
        for log in &logs[1..] {
            let acknowledge = acknowledge.clone();
            scope.spawn(move || acknowledge.send(append(log, trial)).ok());
        }
        acknowledged.recv().map_err(io::Error::other)??;
        let applying: Vec<_> = disks.iter().map(|disk| scope.spawn(|| apply(disk, trial))).collect();
        applying.into_iter().try_for_each(|member| member.join().expect("it does not panic"))
    })?;
    Ok(began.elapsed())
}

/// Returns how long the file systems alone take for a change of a directory: one `stat` of each path of `source`, and
/// then on all disks at once a copy of each `written` file and one sync. No process starts, and nothing is hashed,
/// compressed, sent or committed.
///
/// # Errors
/// An I/O error.
pub(crate) fn change(source: &Path, written: &BTreeSet<PathBuf>, disks: &[PathBuf]) -> io::Result<Duration> {
    // They are kept, because removing them would slow down the next measurement.
    let dirs = disks.iter().map(|disk| Ok(tempfile::tempdir_in(disk)?.keep())).collect::<io::Result<Vec<_>>>()?;
    let files = written.iter().map(fs::read).collect::<io::Result<Vec<_>>>()?;
    let copy = |dir: &Path| {
        files.iter().enumerate().try_for_each(|(name, bytes)| fs::write(dir.join(name.to_string()), bytes))?;
        io::Result::Ok(rustix::fs::syncfs(File::open(dir)?)?)
    };
    let began = Instant::now();
    stat_all(source)?;
    std::thread::scope(|scope| {
        let copying: Vec<_> = dirs.iter().map(|dir| scope.spawn(|| copy(dir))).collect();
        copying.into_iter().try_for_each(|member| member.join().expect("it does not panic"))
    })?;
    Ok(began.elapsed())
}

fn stat_all(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.metadata()?.is_dir() {
            stat_all(&entry.path())?;
        }
    }
    Ok(())
}

/// Creates a log that is overwritten in place.
fn log(path: &Path) -> io::Result<File> {
    let mut file = File::options().create(true).truncate(true).read(true).write(true).open(path)?;
    file.write_all(&vec![0; BLOCKS as usize * BLOCK])?;
    file.sync_all()?;
    Ok(file)
}

fn append(log: &File, i: u64) -> io::Result<Duration> {
    let began = Instant::now();
    log.write_all_at(&[1; BLOCK], i % BLOCKS * BLOCK as u64)?;
    log.sync_data()?;
    Ok(began.elapsed())
}

/// Writes a small file durably into its own directory, and renames it into place.
fn apply(disk: &Path, trial: u64) -> io::Result<()> {
    let dir = disk.join(format!("floor-{trial}"));
    fs::create_dir(&dir)?;
    let mut file = File::create(dir.join("file"))?;
    file.write_all(&[1; 200])?;
    file.sync_all()?;
    File::open(&dir)?.sync_all()?;
    fs::rename(&dir, disk.join(format!("floor-{trial}.live")))
}
