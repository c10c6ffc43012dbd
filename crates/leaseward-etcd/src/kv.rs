//! The KV service. A range, a put and a delete are each a transaction of one operation.

use std::sync::Arc;

use hyper::body::Bytes;
use leaseward_state::kv::{KeyRange, KvCommand, Op, Txn, TxnOutcome};
use serde::Serialize;

use crate::call::Call;
use crate::convert::{response, response_bytes, transaction};
use crate::limits::INLINE_KEYS_MAX;
use crate::messages::*;
use crate::status::Result;

pub(crate) async fn range(call: &Arc<Call>, request: RangeRequest) -> Result<Bytes> {
    let request = single_op_txn(RequestOp { request_range: Some(request), ..Default::default() });
    run(call, request, |mut txn| Some(RangeResponse { header: txn.header, ..txn.responses.pop()?.response_range? }))
        .await
}

pub(crate) async fn put(call: &Arc<Call>, request: PutRequest) -> Result<Bytes> {
    let request = single_op_txn(RequestOp { request_put: Some(request), ..Default::default() });
    run(call, request, |mut txn| Some(PutResponse { header: txn.header, ..txn.responses.pop()?.response_put? })).await
}

pub(crate) async fn delete_range(call: &Arc<Call>, request: DeleteRangeRequest) -> Result<Bytes> {
    let request = single_op_txn(RequestOp { request_delete_range: Some(request), ..Default::default() });
    let unwrap = |mut txn: TxnResponse| {
        Some(DeleteRangeResponse { header: txn.header, ..txn.responses.pop()?.response_delete_range? })
    };
    run(call, request, unwrap).await
}

pub(crate) async fn txn(call: &Arc<Call>, request: TxnRequest) -> Result<Bytes> {
    run(call, request, Some).await
}

pub(crate) async fn compact(call: &Call, request: CompactionRequest) -> Result<Bytes> {
    let reply = call.commit(KvCommand::Compact { revision: request.revision }, 0).await?;
    call.reply(CompactionResponse { header: call.node.header(reply.kv_number()?) }).await
}

fn single_op_txn(op: RequestOp) -> TxnRequest {
    TxnRequest { success: vec![op], ..Default::default() }
}

/// Runs a transaction, and responds with the message that `unwrap` takes from its response.
async fn run<M: Message + Serialize + 'static>(
    call: &Arc<Call>,
    request: TxnRequest,
    unwrap: fn(TxnResponse) -> Option<M>,
) -> Result<Bytes> {
    let (bytes, is_serializable) = (request.encoded_len(), is_serializable(&request));
    let txn = transaction(request)?;

    let mut outcome = None;
    if !txn.is_read_only() {
        outcome = Some(TxnOutcome::of(&call.commit(KvCommand::Txn(txn.clone()), bytes).await?)?);
    } else if !is_serializable {
        call.node.catch_up().await?;
    }

    // Only the current keys can be counted cheaply. A write's result and a past revision come from the history.
    let mut counted = 0;
    let is_long = !is_short(&txn, &mut |keys, revision| {
        let state = call.node.state();
        counted += state.kv().scan(keys, 0).map_or(0, |found| found.take(INLINE_KEYS_MAX).count());
        outcome.is_none() && revision <= 0 && counted < INLINE_KEYS_MAX
    });

    let response = call.query(is_long, move |call, state| {
        let result = match outcome {
            Some(outcome) => state.kv().result_of(&txn, outcome)?,
            None => {
                call.caller.check(&call.node, state, |access| access.permits(&txn))?;
                state.kv().read(&txn)?
            }
        };
        let header = call.node.header(result.revision);
        Ok(call.draft(response_bytes(&result), move || unwrap(TxnResponse { header, ..response(result) })))
    });
    response.await.map_err(|error| if outcome.is_some_and(|it| it.wrote) { error.after_write() } else { error })
}

/// A transaction of comparisons alone is linearizable, because clients use one to check that they still hold a lock.
fn is_serializable(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some() && ops.all(|op| op.request_range.as_ref().is_some_and(|range| range.serializable))
}

/// Returns whether a transaction reads only single keys, and ranges that are small at their revision.
fn is_short(txn: &Txn, is_small: &mut impl FnMut(&KeyRange, i64) -> bool) -> bool {
    txn.compare.iter().all(|compare| compare.keys.end.is_empty() || is_small(&compare.keys, 0))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Range(range) => range.keys.end.is_empty() || is_small(&range.keys, range.revision),
            Op::Delete(delete) => delete.keys.end.is_empty(),
            Op::Put(_) => true,
            Op::Txn(nested) => is_short(nested, is_small),
        })
}
