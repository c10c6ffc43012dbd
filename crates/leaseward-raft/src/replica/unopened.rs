//! Serves the peer port of a node that is opening or has failed.
//!
//! Each caller is refused at once, with the reason. A client then tries the next node without a timeout, and a peer
//! shows the reason in its status.

use std::sync::Arc;

use leaseward_state::Code;

use crate::net::listener::{self, Serve};
use crate::net::transport::Listener;
use crate::net::wire::{Hello, RpcRequest, RpcResponse, Welcome};
use crate::tls::Tls;

struct UnopenedNode {
    code: Code,
    why: String,
    tls: Tls,
}

/// Refuses callers until the future is dropped. `code` is [`Code::NodeOpening`] or [`Code::NodeFailed`].
pub async fn refuse_peers(listener: Listener, tls: Tls, code: Code, why: String) {
    listener::run(listener, Arc::new(UnopenedNode { code, why, tls })).await;
}

impl Serve for UnopenedNode {
    fn welcome(&self, hello: &Hello) -> Welcome {
        // Clients of every release retry after this code.
        let code = if hello.node.is_some() { self.code } else { Code::Unavailable };
        Welcome::Refused { code: code.into(), why: self.why.clone() }
    }

    async fn answer(self: Arc<Self>, _: Arc<Hello>, _: RpcRequest) -> RpcResponse {
        RpcResponse::Failed { code: Code::Unavailable.into(), why: self.why.clone() }
    }

    fn tls(&self) -> Option<Tls> {
        Some(self.tls.clone())
    }

    fn hears(&self, _: &Hello) -> bool {
        false
    }

    fn gone(&self, _: &Hello) {}
}
