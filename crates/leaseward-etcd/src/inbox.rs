//! Receives the messages of a request, and accounts for their memory.

use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::budget::{Charge, Pool};
use crate::format::{Format, Splitter};
use crate::limits::{DISCARD_TIMEOUT, ITEM_BYTES, SMALL_REQUEST_BYTES, TRANSFER_TIMEOUT};
use crate::messages::TxnRequest;
use crate::status::{Result, Status};

/// The body of a request.
pub(crate) struct Inbox {
    body: Option<Incoming>,
    format: Format,
    splitter: Splitter,
    /// The call's slot among those in progress.
    slot: Charge,
    pool: Arc<Pool>,
    charges: Vec<Charge>,
    /// The bytes that the charges pay for.
    reserved: usize,
    close: CancellationToken,
}

impl Inbox {
    pub(crate) fn new(body: Incoming, format: Format, slot: Charge, pool: Arc<Pool>, close: CancellationToken) -> Self {
        let splitter = Splitter::new(format);
        Self { body: Some(body), format, splitter, slot, pool, charges: Vec::new(), reserved: 0, close }
    }

    /// Returns the message of a unary call. Its memory counts until the inbox is dropped.
    pub(crate) async fn unary_message<M: Message + Default + DeserializeOwned>(&mut self) -> Result<M> {
        let bytes = self.read_unary().await?;
        self.format.decode(&bytes)
    }

    pub(crate) async fn transaction(&mut self) -> Result<TxnRequest> {
        let bytes = self.read_unary().await?;
        self.reserve(bytes.len() + self.format.count_items(&bytes)? * ITEM_BYTES)?;
        self.format.decode(&bytes)
    }

    /// Returns the next message of a stream, or `None` once the client has closed its side. Cancel safe.
    pub(crate) async fn next<M: Message + Default + DeserializeOwned>(&mut self) -> Result<Option<M>> {
        let bytes = self.receive().await?;
        bytes.map(|bytes| self.format.decode(&bytes)).transpose()
    }

    /// Discards the body of a refused call. The wait is short, because a stream's body has no end.
    pub(crate) async fn discard(&mut self) {
        timeout(DISCARD_TIMEOUT, self.drain()).await.ok();
    }

    /// A client that is still sending would see a reset in place of the response.
    async fn drain(&mut self) {
        while let Some(body) = &mut self.body
            && let Some(Ok(_)) = body.frame().await
        {}
    }

    async fn read_unary(&mut self) -> Result<Vec<u8>> {
        self.slot.await_client(&self.close);
        let received = timeout(TRANSFER_TIMEOUT, async {
            let message = self.receive().await;
            self.drain().await;
            message
        });
        let message = received.await.map_err(|_| Status::TIMED_OUT)??;
        self.slot.end_wait();
        self.charges.iter_mut().for_each(Charge::end_wait);
        let empty = || (self.format == Format::Json).then(|| b"{}".to_vec());
        message.or_else(empty).ok_or_else(|| Status::malformed("it has no message"))
    }

    async fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            if let Some(message) = self.splitter.pop()? {
                return Ok(Some(message));
            }

            let is_between_messages = self.splitter.memory() == 0;
            if is_between_messages {
                // Nothing is buffered, so return the memory to the pool.
                (self.charges, self.reserved) = (Vec::new(), 0);
            }

            let Some(body) = &mut self.body else {
                return if is_between_messages { Ok(None) } else { Err(Status::malformed("it ends within a message")) };
            };
            let Some(frame) = body.frame().await else {
                self.body = None;
                continue;
            };
            if let Some(chunk) = frame.map_err(Status::malformed)?.data_ref() {
                self.splitter.push(chunk);
                self.reserve(self.splitter.memory())?;
                self.charges.iter_mut().for_each(|charge| charge.await_client(&self.close));
            }
        }
    }

    fn reserve(&mut self, bytes: usize) -> Result<()> {
        if bytes > self.reserved.max(SMALL_REQUEST_BYTES) {
            let Some(charge) = self.pool.try_take(bytes - self.reserved) else {
                // The other requests can use this memory while the rest of the body is discarded.
                (self.splitter, self.charges, self.reserved) = (Splitter::new(self.format), Vec::new(), 0);
                return Err(Status::BUSY);
            };
            self.charges.push(charge);
            self.reserved = bytes;
        }
        Ok(())
    }
}
