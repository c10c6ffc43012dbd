//! Clients of Redis and PostgreSQL: one that keeps writing numbers and records each write that succeeded, and one that
//! takes every free connection.
//!
//! A write succeeds when PostgreSQL commits it, or when `WAIT` reports that a Redis replica has it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, Config, NoTls};

use crate::hosts::network::Network;

/// The pause between writes, and the time limit of a TCP handshake.
const TICK: Duration = Duration::from_millis(25);

const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const REDIS_PORT: u16 = 6379;

/// The address of a writer that probes its own machine's instance, and waits for no replica.
pub(super) const LOCAL: &str = "127.0.0.1";

/// A write that succeeded.
#[derive(Debug, Clone, Copy)]
pub struct Write {
    /// Counts the attempts, including those that failed.
    pub number: u64,
    /// When the request was sent.
    pub sent: Instant,
    /// When the confirmation arrived.
    pub acknowledged: Instant,
}

/// Writes until it is dropped.
#[derive(Debug)]
pub struct Writer(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    writes: Mutex<Vec<Write>>,
    is_paused: AtomicBool,
}

impl Writer {
    /// A connection to an address that has moved is silent, so the writer gives it up after `time_limit`.
    pub(super) fn start(network: &Network, host: &str, ip: &'static str, port: u16, time_limit: Duration) -> Self {
        let writer = Self(Arc::default());
        let shared = Arc::downgrade(&writer.0);
        let work = async move {
            let (mut connection, mut number) = (None, 0);
            while let Some(shared) = shared.upgrade() {
                number += 1;
                sleep(TICK).await;
                if shared.is_paused.load(Ordering::Relaxed) {
                    continue;
                }
                if connection.is_none() {
                    connection = timeout(LOGIN_TIMEOUT, Connection::open(ip, port)).await.ok().flatten();
                }
                let Some(open) = &mut connection else { continue };
                let sent = Instant::now();
                match timeout(time_limit, open.write(number, ip == LOCAL)).await {
                    Ok(Some(true)) => {
                        let write = Write { number, sent, acknowledged: Instant::now() };
                        shared.writes.lock().expect("not poisoned").push(write);
                    }
                    Ok(Some(false)) => {}
                    _ => connection = None,
                }
            }
        };
        spawn(network, host, work);
        writer
    }

    /// Returns the writes that have succeeded, in order.
    pub fn writes(&self) -> Vec<Write> {
        self.0.writes.lock().expect("not poisoned").clone()
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.0.is_paused.store(is_paused, Ordering::Relaxed);
    }
}

/// Holds as many idle connections to an instance as it can get, until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionHog {
    refusals: Arc<AtomicUsize>,
}

impl ConnectionHog {
    /// The pause after a refusal, which the instance logs.
    const RETRY: Duration = Duration::from_millis(200);

    pub(crate) fn start(network: &Network, ip: &'static str, port: u16) -> Self {
        let hog = Self { refusals: Arc::default() };
        let refusals = Arc::downgrade(&hog.refusals);
        spawn(network, "client", async move {
            let mut held = Vec::new();
            while let Some(refusals) = refusals.upgrade() {
                if let Ok(Some(connection)) = timeout(LOGIN_TIMEOUT, Connection::open(ip, port)).await {
                    held.push(connection);
                    refusals.store(0, Ordering::Relaxed);
                } else {
                    refusals.fetch_add(1, Ordering::Relaxed);
                    sleep(Self::RETRY).await;
                }
            }
        });
        hog
    }

    /// Returns whether the instance has refused several connections in a row.
    pub(crate) fn is_refused(&self) -> bool {
        self.refusals.load(Ordering::Relaxed) >= 3
    }
}

fn spawn(network: &Network, host: &str, work: impl Future<Output = ()> + Send + 'static) {
    network.spawn(host, || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work);
    });
}

enum Connection {
    Redis(BufReader<TcpStream>),
    Postgres {
        client: Box<Client>,
        /// Dropping it closes the socket, even if a request has no response yet.
        _driver: JoinSet<Result<(), tokio_postgres::Error>>,
    },
}

impl Connection {
    async fn open(ip: &str, port: u16) -> Option<Self> {
        let stream = timeout(TICK, TcpStream::connect((ip, port))).await.ok()?.ok()?;
        if port == REDIS_PORT {
            let mut stream = BufReader::new(stream);
            return (request(&mut stream, "AUTH secret").await? == "+OK").then_some(Self::Redis(stream));
        }
        let mut config = Config::new();
        // The refusals of a standby would flood its log.
        config.user("postgres").password("secret").options("-c log_min_messages=fatal");
        let (client, connection) = config.connect_raw(stream, NoTls).await.ok()?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Some(Self::Postgres { client: Box::new(client), _driver: driver })
    }

    /// Returns whether the write succeeded, or `None` if the connection broke.
    async fn write(&mut self, number: u64, is_probe: bool) -> Option<bool> {
        match self {
            Self::Redis(stream) if is_probe => Some(request(stream, "SET probe 1").await? == "+OK"),
            Self::Redis(stream) => Some(
                request(stream, &format!("SADD t {number}")).await? == ":1"
                    && matches!(request(stream, "WAIT 1 0").await?.as_str(), ":1" | ":2"),
            ),
            Self::Postgres { client, .. } => {
                let sql = match is_probe {
                    true => "set synchronous_commit = local; insert into t values (0)".to_owned(),
                    false => format!("insert into t values ({number})"),
                };
                let result = client.batch_execute(&sql).await;
                (!client.is_closed()).then_some(result.is_ok())
            }
        }
    }
}

async fn request(stream: &mut BufReader<TcpStream>, command: &str) -> Option<String> {
    stream.write_all(format!("{command}\r\n").as_bytes()).await.ok()?;
    stream.lines().next_line().await.ok()?
}
