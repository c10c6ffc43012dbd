//! Translates requests to the store's transactions, and their results to responses. Pure.

use std::sync::Arc;

use leaseward_state::kv::{
    KeyRange, KvError, Op, OpResult, Relation, SortBy, Target, Txn, TxnResult, {self},
};

use crate::messages::*;
use crate::status::{Result, Status};

/// The memory of a record or a result in a response, apart from its key and value.
const RECORD_BYTES: usize = 96;

/// Returns the transaction of a request, if it passes the checks that need no state.
pub fn transaction(request: TxnRequest) -> Result<Txn> {
    let txn = unchecked(request)?;
    txn.check()?;
    Ok(txn)
}

fn unchecked(request: TxnRequest) -> Result<Txn> {
    let branch = |ops: Vec<RequestOp>| ops.into_iter().map(operation).collect::<Result<_>>();
    let compare = request.compare.into_iter().map(comparison).collect::<Result<_>>()?;
    Ok(Txn { compare, success: branch(request.success)?, failure: branch(request.failure)? })
}

pub(crate) fn key_range(key: Vec<u8>, end: Vec<u8>) -> KeyRange {
    KeyRange { key: key.into(), end: end.into() }
}

fn comparison(compare: Compare) -> Result<kv::Compare> {
    let relation = match compare.result {
        Compare::EQUAL => Relation::Equal,
        Compare::GREATER => Relation::Greater,
        Compare::LESS => Relation::Less,
        Compare::NOT_EQUAL => Relation::NotEqual,
        other => return Err(Status::malformed(format_args!("a comparison has the unknown result {other}"))),
    };
    let target = match compare.target {
        Compare::VERSION => Target::Version(compare.version.unwrap_or(0)),
        Compare::CREATE => Target::Create(compare.create_revision.unwrap_or(0)),
        Compare::MOD => Target::Mod(compare.mod_revision.unwrap_or(0)),
        Compare::VALUE => Target::Value(compare.value.unwrap_or_default().into()),
        Compare::LEASE => Target::Lease(compare.lease.unwrap_or(0)),
        other => return Err(Status::malformed(format_args!("a comparison has the unknown target {other}"))),
    };
    Ok(kv::Compare { keys: key_range(compare.key, compare.range_end), relation, target })
}

fn operation(op: RequestOp) -> Result<Op> {
    match (op.request_range, op.request_put, op.request_delete_range, op.request_txn) {
        (Some(request), None, None, None) => range(request).map(Op::Range),
        (None, Some(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease }), None, None) => {
            Ok(Op::Put(kv::Put { key: key.into(), value: value.into(), lease, prev_kv, ignore_value, ignore_lease }))
        }
        (None, None, Some(DeleteRangeRequest { key, range_end, prev_kv }), None) => {
            Ok(Op::Delete(kv::Delete { keys: key_range(key, range_end), prev_kv }))
        }
        (None, None, None, Some(nested)) => unchecked(nested).map(Op::Txn),
        (None, None, None, None) => Err(KvError::KeyNotFound.into()),
        _ => Err(Status::malformed("an operation has several requests; list each one separately")),
    }
}

fn range(request: RangeRequest) -> Result<kv::Range> {
    Ok(kv::Range {
        keys: key_range(request.key, request.range_end),
        revision: request.revision,
        limit: request.limit,
        sort: match request.sort_target {
            RangeRequest::KEY => SortBy::Key,
            RangeRequest::VERSION => SortBy::Version,
            RangeRequest::CREATE => SortBy::Create,
            RangeRequest::MOD => SortBy::Mod,
            RangeRequest::VALUE => SortBy::Value,
            _ => return Err(Status::BAD_SORT),
        },
        descending: match request.sort_order {
            RangeRequest::NONE | RangeRequest::ASCEND => false,
            RangeRequest::DESCEND => true,
            _ => return Err(Status::BAD_SORT),
        },
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

/// Returns the response with the empty header of a nested transaction.
pub(crate) fn response(result: TxnResult) -> TxnResponse {
    let responses = result.results.into_iter().map(op_response).collect();
    TxnResponse { header: Some(ResponseHeader::default()), succeeded: result.succeeded, responses }
}

fn op_response(result: OpResult) -> ResponseOp {
    let at = |revision| Some(ResponseHeader { revision, ..Default::default() });
    let mut op = ResponseOp::default();
    match result {
        OpResult::Range(kv::RangeResult { revision, kvs, count, more }) => {
            let kvs = kvs.into_iter().map(record).collect();
            op.response_range = Some(RangeResponse { header: at(revision), kvs, more, count });
        }
        OpResult::Put { revision, previous } => {
            op.response_put = Some(PutResponse { header: at(revision), prev_kv: previous.map(record) });
        }
        OpResult::Delete { revision, deleted, previous } => {
            let prev_kvs = previous.into_iter().map(record).collect();
            op.response_delete_range = Some(DeleteRangeResponse { header: at(revision), deleted, prev_kvs });
        }
        OpResult::Txn(nested) => op.response_txn = Some(response(nested)),
    }
    op
}

pub(crate) fn record(stored: Arc<kv::KeyValue>) -> KeyValue {
    let kv::KeyValue { create_revision, mod_revision, version, lease, .. } = *stored;
    KeyValue { key: stored.key.to_vec(), value: stored.value.to_vec(), create_revision, mod_revision, version, lease }
}

pub(crate) fn event(event: kv::KeyEvent) -> Event {
    let kind = if event.kv.is_deleted() { Event::DELETE } else { Event::PUT };
    Event { kind, kv: Some(record(event.kv)), prev_kv: event.previous.map(record) }
}

pub(crate) fn records_bytes<'a>(records: impl IntoIterator<Item = &'a Arc<kv::KeyValue>>) -> usize {
    records.into_iter().map(|record| RECORD_BYTES + record.key.len() + record.value.len()).sum()
}

pub(crate) fn event_bytes(event: &kv::KeyEvent) -> usize {
    records_bytes(event.previous.iter().chain([&event.kv]))
}

pub(crate) fn response_bytes(result: &TxnResult) -> usize {
    let result_bytes = |result: &OpResult| match result {
        OpResult::Range(range) => records_bytes(&range.kvs),
        OpResult::Put { previous, .. } => records_bytes(previous),
        OpResult::Delete { previous, .. } => records_bytes(previous),
        OpResult::Txn(nested) => response_bytes(nested),
    };
    result.results.iter().map(|result| RECORD_BYTES + result_bytes(result)).sum()
}
