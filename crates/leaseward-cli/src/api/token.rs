//! Decides whether a request may carry the access token.
//!
//! Invariant: the token goes only to a server that the CA vouches for, that the user named with `http://`, or that has
//! shown, in response to a request without the token, that it is a Leaseward node and accepts plaintext. That guards
//! against a wrong address or a forgotten CA file. Only a CA guards against a server that lies.

use leaseward_raft::tls::TlsError;
use leaseward_state::Code;
use reqwest::{Method, RequestBuilder, Response};

use super::link::Failure;
use super::{Api, problem};
use crate::output::diagnostic::Diagnostic;

/// Every release sets this header on every response.
const NODE_HEADER: &str = "leaseward-request-id";

impl Api {
    /// Sends a request to one of the target's addresses, with the token if there is one.
    pub(super) async fn send_to(&self, address: &str, request: RequestBuilder) -> Result<Response, Failure> {
        let link = self.link_to(address).0;
        let Some(token) = &self.target.token else { return link.execute(request.build()).await };
        self.check_token_receiver(address).await?;
        let response = link.execute(request.bearer_auth(token).build()).await;
        // After a failure, another server may have taken the address.
        let is_same = response
            .as_ref()
            .is_ok_and(|response| response.headers().contains_key(NODE_HEADER) && response.status() != 403);
        let mut verified = self.plaintext_nodes.lock().expect("lock is not poisoned");
        if is_same {
            verified.insert(address.to_owned());
        } else {
            verified.remove(address);
        }
        response
    }

    /// Succeeds if requests may go to this address: there is no token, or the server may see it.
    pub(super) async fn check_token_receiver(&self, address: &str) -> Result<(), Failure> {
        let verified = || self.plaintext_nodes.lock().expect("lock is not poisoned");
        let needs_check = self.target.token.is_some()
            && !verified().contains(address)
            && !self.link_to(address).0.is_encrypted()
            && !self.target.written_as_http.iter().any(|written| written == address);
        if needs_check {
            self.check_plaintext_node(address).await?;
            verified().insert(address.to_owned());
        }
        Ok(())
    }

    /// Returns whether a refusal is only for the lack of a token, which the target's UNIX socket does not need.
    pub(super) fn socket_may_serve(&self, refusal: &Diagnostic) -> bool {
        refusal.code == Code::Unauthenticated
            && self.target.token.is_none()
            && self.target.api.iter().any(|address| address.starts_with("unix:"))
    }

    async fn check_plaintext_node(&self, address: &str) -> Result<(), Failure> {
        let (link, host) = self.link_to(address);
        // A reverse proxy may pass on only the API's own paths.
        for path in ["/livez", "/v1/"] {
            let request =
                link.request(Method::GET, host, path).build().map_err(|error| Failure::unreachable(&error))?;
            let url = request.url().clone();
            let response = link.execute(Ok(request)).await.map_err(|failure| match failure {
                // This was not the user's request.
                Failure::Broken(cause) => Failure::Unreachable(cause),
                other => other,
            })?;
            if *response.url() != url || !response.headers().contains_key(NODE_HEADER) {
                continue;
            }
            let status = response.status();
            let body = response.bytes().await.map_err(|error| Failure::unreachable(&error))?;
            if problem(status, &body).code != Code::TlsRequired {
                return Ok(());
            }
            let reason =
                format!("the cluster at {address} accepts only HTTPS, so the token was not sent: pass --ca-file");
            return Err(Failure::Unverified(TlsError::new(Code::TlsRequired, reason)));
        }
        Err(Failure::Foreign)
    }
}
