//! A client that keeps writing numbers to Redis or PostgreSQL, and records each write that succeeded.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_tests::hosts::network::Network;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, Config, NoTls};

/// The pause between writes, and the time limit of a TCP handshake.
const TICK: Duration = Duration::from_millis(25);

/// A connection to an address that has moved is silent, so the client gives it up after this time.
const WRITE_TIMEOUT: Duration = Duration::from_millis(300);

const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const REDIS_PORT: u16 = 6379;

/// The address of a writer that probes its own machine's instance, and waits for no replica.
pub(super) const LOCAL: &str = "127.0.0.1";

#[derive(Debug, Clone, Copy)]
pub(super) struct Write {
    /// Counts the attempts, including those that failed.
    pub(super) number: u64,
    pub(super) sent: Instant,
    pub(super) acknowledged: Instant,
}

/// Writes until it is dropped.
pub(super) struct Writer(Arc<Mutex<Vec<Write>>>);

impl Writer {
    pub(super) fn start(network: &Network, host: &str, ip: &'static str, port: u16) -> Self {
        let writer = Self(Arc::default());
        let writes = Arc::downgrade(&writer.0);
        let work = async move {
            let (mut connection, mut number) = (None, 0);
            while let Some(writes) = writes.upgrade() {
                number += 1;
                sleep(TICK).await;
                if connection.is_none() {
                    connection = timeout(LOGIN_TIMEOUT, Connection::open(ip, port)).await.ok().flatten();
                }
                let Some(open) = &mut connection else { continue };
                let sent = Instant::now();
                match timeout(WRITE_TIMEOUT, open.write(number, ip == LOCAL)).await {
                    Ok(Some(true)) => {
                        writes.lock().expect("not poisoned").push(Write { number, sent, acknowledged: Instant::now() });
                    }
                    Ok(Some(false)) => {}
                    _ => connection = None,
                }
            }
        };
        network.spawn(host, || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work);
        });
        writer
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.0.lock().expect("not poisoned").clone()
    }
}

enum Connection {
    Redis(BufReader<TcpStream>),
    Postgres(Box<Client>),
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
        tokio::spawn(connection);
        Some(Self::Postgres(Box::new(client)))
    }

    /// Returns whether the write succeeded, or `None` if the connection broke.
    async fn write(&mut self, number: u64, is_probe: bool) -> Option<bool> {
        match self {
            Self::Redis(stream) if is_probe => Some(request(stream, "SET probe 1").await? == "+OK"),
            Self::Redis(stream) => Some(
                request(stream, &format!("SADD t {number}")).await? == ":1"
                    && matches!(request(stream, "WAIT 1 0").await?.as_str(), ":1" | ":2"),
            ),
            Self::Postgres(client) => {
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
