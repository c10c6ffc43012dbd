//! Finds the method of a request, admits the call and dispatches it.

use std::sync::Arc;

use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, Version};
use tokio::time::Instant;

use crate::access::{Caller, Peer, authenticate, check_not_browser};
use crate::body::{self, Body, Outbox};
use crate::call::Call;
use crate::format::Format;
use crate::inbox::Inbox;
use crate::node::Node;
use crate::share::Share;
use crate::status::{Result, Status};
use crate::{cluster, kv, lease, queue, watch};

/// Defines each method with its gRPC service and its JSON paths.
macro_rules! methods {
    ($($method:ident $service:literal $($path:literal)*,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum Method {
            $($method,)*
        }

        impl Method {
            fn name(self) -> &'static str {
                match self {
                    $(Self::$method => stringify!($method),)*
                }
            }

            fn from_path(format: Format, path: &str) -> Option<Self> {
                let (first, rest) = path.strip_prefix('/')?.split_once('/')?;
                match (format, first, rest) {
                    $((Format::Grpc, $service, stringify!($method)) => Some(Self::$method),)*
                    $($((Format::Json, "v3" | "v3beta" | "v3alpha", $path) => Some(Self::$method),)*)*
                    _ => None,
                }
            }
        }
    };
}

methods! {
    Range "etcdserverpb.KV" "kv/range",
    Put "etcdserverpb.KV" "kv/put",
    DeleteRange "etcdserverpb.KV" "kv/deleterange",
    Txn "etcdserverpb.KV" "kv/txn",
    Compact "etcdserverpb.KV" "kv/compaction",
    Watch "etcdserverpb.Watch" "watch",
    LeaseGrant "etcdserverpb.Lease" "lease/grant",
    LeaseRevoke "etcdserverpb.Lease" "lease/revoke" "kv/lease/revoke",
    LeaseKeepAlive "etcdserverpb.Lease" "lease/keepalive",
    LeaseTimeToLive "etcdserverpb.Lease" "lease/timetolive" "kv/lease/timetolive",
    LeaseLeases "etcdserverpb.Lease" "lease/leases" "kv/lease/leases",
    MemberList "etcdserverpb.Cluster" "cluster/member/list",
    Status "etcdserverpb.Maintenance" "maintenance/status",
    Alarm "etcdserverpb.Maintenance" "maintenance/alarm",
    Defragment "etcdserverpb.Maintenance" "maintenance/defragment",
    Authenticate "etcdserverpb.Auth" "auth/authenticate",
    AuthStatus "etcdserverpb.Auth" "auth/status",
    Lock "v3lockpb.Lock" "lock/lock",
    Unlock "v3lockpb.Lock" "lock/unlock",
    Campaign "v3electionpb.Election" "election/campaign",
    Proclaim "v3electionpb.Election" "election/proclaim",
    Leader "v3electionpb.Election" "election/leader",
    Observe "v3electionpb.Election" "election/observe",
    Resign "v3electionpb.Election" "election/resign",
    Check "grpc.health.v1.Health",
}

pub(crate) async fn handle(node: Arc<Node>, peer: Arc<Peer>, request: Request<Incoming>) -> Response<Body> {
    // Bounds the calls that one connection starts in a turn.
    tokio::task::consume_budget().await;
    let ((head, body), began) = (request.into_parts(), Instant::now());
    if head.method != hyper::Method::POST {
        return page(&node, &peer, &head).await;
    }

    let is_grpc = head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let format = if is_grpc && head.version == Version::HTTP_2 { Format::Grpc } else { Format::Json };
    let method = Method::from_path(format, head.uri.path());
    let is_stream = matches!(method, Some(Method::Watch | Method::LeaseKeepAlive | Method::Observe));
    let is_long_lived = is_stream || matches!(method, Some(Method::Lock | Method::Campaign));
    let has_leader = head.headers.get(if format == Format::Grpc { "hasleader" } else { "grpc-metadata-hasleader" });
    let needs_leader = has_leader.is_some_and(|value| value == "true");
    let needs_disconnect = !needs_leader && (format == Format::Json || method == Some(Method::Watch));
    let caller = Caller::new(peer, &head.headers);
    let call = Arc::new(Call { node, caller, format, is_stream, is_long_lived, needs_leader, needs_disconnect });

    let outcome = serve(&call, method, head, body).await;
    let (metrics, name) = (&call.node.metrics, method.map_or("unsupported", Method::name));
    metrics.requests.with_label_values(&[name, outcome.as_ref().err().map_or("OK", |status| status.kind().0)]).inc();
    if !is_long_lived {
        metrics.durations.with_label_values(&[name]).observe(began.elapsed().as_secs_f64());
    }
    call.unless_isolated(outcome).await.unwrap_or_else(|status| body::failure(format, &status, is_stream))
}

async fn page(node: &Node, peer: &Peer, head: &Parts) -> Response<Body> {
    if let Err(status) = peer.check_transport(node) {
        return body::failure(Format::Json, &status, false);
    }
    let is_serializable = head.uri.query().is_some_and(|query| query.split('&').any(|it| it == "serializable=true"));
    match head.uri.path() {
        "/version" => cluster::version(),
        "/health" | "/readyz" => cluster::health(node, !is_serializable).await,
        "/livez" => cluster::health(node, false).await,
        path => {
            let code =
                Method::from_path(Format::Json, path).map_or(StatusCode::NOT_FOUND, |_| StatusCode::METHOD_NOT_ALLOWED);
            body::json(code, Status::unsupported(format_args!("{} {path:.200}", head.method)).json(false))
        }
    }
}

async fn serve(call: &Arc<Call>, method: Option<Method>, head: Parts, body: Incoming) -> Result<Response<Body>> {
    let (Call { node, caller, format, .. }, pools) = (&**call, &call.node.pools);
    let slots = match method {
        Some(Method::LeaseKeepAlive) => &pools.keepalive_streams,
        _ if call.is_long_lived => &pools.watch_streams,
        _ => &pools.calls,
    };
    let slot = slots.try_take(1).ok_or(Status::BUSY)?;
    let mut inbox = Inbox::new(body, *format, slot, Arc::clone(&pools.requests), caller.peer.close.clone());

    let (method, share) = match admit(call, method, head).await {
        Ok(admitted) => admitted,
        Err(refusal) => {
            inbox.discard().await;
            return Err(refusal);
        }
    };

    let data: Bytes = match method {
        Method::Watch | Method::LeaseKeepAlive | Method::Observe => {
            return stream(Arc::clone(call), method, inbox, share).await;
        }
        Method::Range => kv::range(call, inbox.unary_message().await?).await?,
        Method::Put => kv::put(call, inbox.unary_message().await?).await?,
        Method::DeleteRange => kv::delete_range(call, inbox.unary_message().await?).await?,
        Method::Txn => kv::txn(call, inbox.transaction().await?).await?,
        Method::Compact => kv::compact(call, inbox.unary_message().await?).await?,
        Method::LeaseGrant => lease::grant(call, inbox.unary_message().await?).await?,
        Method::LeaseRevoke => lease::revoke(call, inbox.unary_message().await?).await?,
        Method::LeaseTimeToLive => lease::time_to_live(call, inbox.unary_message().await?).await?,
        Method::LeaseLeases => lease::list(call, inbox.unary_message().await?).await?,
        // Boxed, so that the other calls do not carry their size.
        Method::Lock => Box::pin(queue::lock(call, inbox.unary_message().await?)).await?,
        Method::Campaign => Box::pin(queue::campaign(call, inbox.unary_message().await?)).await?,
        Method::Unlock => Box::pin(queue::unlock(call, inbox.unary_message().await?)).await?,
        Method::Proclaim => Box::pin(queue::proclaim(call, inbox.unary_message().await?)).await?,
        Method::Resign => Box::pin(queue::resign(call, inbox.unary_message().await?)).await?,
        Method::Leader => Box::pin(queue::leader(call, inbox.unary_message().await?)).await?,
        Method::MemberList => call.reply(cluster::members(node, inbox.unary_message().await?).await?).await?,
        Method::Status => call.reply(cluster::status(node, inbox.unary_message().await?)).await?,
        Method::Alarm => call.reply(cluster::alarm(node, inbox.unary_message().await?)?).await?,
        Method::Defragment => call.reply(cluster::defragment(node, inbox.unary_message().await?)).await?,
        Method::Authenticate => {
            call.reply(authenticate(node, &call.caller.peer, inbox.unary_message().await?).await?).await?
        }
        Method::AuthStatus => call.reply(cluster::auth_status(node, inbox.unary_message().await?).await?).await?,
        Method::Check => call.reply(cluster::grpc_health(node, inbox.unary_message().await?).await).await?,
    };
    Ok(body::unary(*format, data))
}

/// Returns the method, and the call's slot among those of its token.
async fn admit(call: &Call, method: Option<Method>, head: Parts) -> Result<(Method, Option<Share>)> {
    let Call { node, caller, .. } = call;
    call.check_node()?;
    check_not_browser(node, &caller.peer, &head)?;
    let method = method.ok_or_else(|| Status::unsupported(format_args!("{:.200}", head.uri.path())))?;
    if call.needs_leader && node.replica.is_leaderless() {
        return Err(Status::NO_LEADER);
    }
    use Method::{Alarm, AuthStatus, Authenticate, Check, MemberList};
    if matches!(method, MemberList | Method::Status | Alarm | Authenticate | AuthStatus | Check) {
        return Ok((method, None));
    }

    // Even a serializable read must not go back in time, and a long-lived call must not stay on an isolated node.
    if !node.has_caught_up() || call.is_long_lived && node.is_isolated() {
        node.catch_up().await?;
    }
    let holder = caller.identify(node).await?;
    // Clients expect the refusal of a watch in the response to each watcher.
    if method != Method::Watch {
        caller.access(node, &node.state())?;
    }

    if call.is_long_lived && caller.peer.share.get().is_none() {
        caller.peer.share.set(node.shares.connections.take(holder.clone(), 1)?).ok();
    }
    let shares = match method {
        Method::LeaseKeepAlive => &node.shares.keepalive_streams,
        _ if call.is_long_lived => &node.shares.watch_streams,
        // Without tokens, the pool of calls is the only limit, because it can close the connections that have stalled.
        _ if holder.is_none() => return Ok((method, None)),
        _ => &node.shares.calls,
    };
    Ok((method, Some(shares.take(holder, 1)?)))
}

async fn stream(call: Arc<Call>, method: Method, mut inbox: Inbox, share: Option<Share>) -> Result<Response<Body>> {
    let (format, outbox) = (call.format, Outbox::default());
    let sent = outbox.clone();
    let handler = Box::pin(async move {
        let _share = share;
        let served = async {
            match method {
                Method::Watch => watch::serve(&call, inbox, sent).await,
                Method::Observe => queue::observe(&call, inbox.unary_message().await?, sent).await,
                _ => lease::keep_alive(&call, inbox, sent).await,
            }
        };
        let end = tokio::select! {
            biased;
            end = call.interrupted() => end,
            end = served => end,
        };
        call.unless_isolated(end).await
    });
    body::stream(format, outbox, handler).await
}
