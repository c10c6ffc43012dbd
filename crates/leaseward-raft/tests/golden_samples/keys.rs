//! Samples of the key-value store's commands and records.

use leaseward_state::access::{AccessToken, Role};
use leaseward_state::command::create_token;
use leaseward_state::kv::*;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{ClusterMillis, Command, Entry, State, Term, UnixMillis};

use super::{access_token, token_name};

pub(crate) fn commands() -> Vec<Command> {
    let compare = [
        (Relation::Less, Target::Version(9)),
        (Relation::Greater, Target::Create(1)),
        (Relation::NotEqual, Target::Mod(1)),
        (Relation::Equal, Target::Value("v".into())),
        (Relation::Equal, Target::Lease(5)),
    ];
    let compare = compare.map(|(relation, target)| Compare { keys: KeyRange::one("k"), relation, target }).into();
    let sorted = |sort| Range { keys: KeyRange::prefix("k"), sort, ..Range::default() };
    let range = Range {
        revision: 1,
        limit: 2,
        descending: true,
        keys_only: true,
        count_only: true,
        min_mod_revision: 3,
        max_mod_revision: 4,
        min_create_revision: 5,
        max_create_revision: 6,
        ..sorted(SortBy::Version)
    };
    let failure = [range, sorted(SortBy::Create), sorted(SortBy::Mod), sorted(SortBy::Value)].map(Op::Range).into();
    let touch = Put { key: "k".into(), prev_kv: true, ignore_value: true, ignore_lease: true, ..Put::default() };
    let put = Put { key: "l".into(), value: "v".into(), lease: 6, ..Put::default() };
    let delete = Delete { keys: KeyRange::one("m"), prev_kv: true };
    let kv = KeyValue { key: "k".into(), value: "v".into(), create_revision: 2, mod_revision: 3, version: 2, lease: 5 };
    let import = |step| KvCommand::Import { id: 2, step };
    let all = [
        KvCommand::BeginImport,
        import(ImportStep::Keys(vec![kv])),
        import(ImportStep::Lease { id: 5, ttl: 60 }),
        import(ImportStep::Finish { revision: 4 }),
        import(ImportStep::Abort),
        KvCommand::Grant { id: 6, ttl: 60 },
        KvCommand::Txn(Txn { compare, success: vec![Op::Put(touch)], ..Txn::default() }),
        KvCommand::Txn(Txn { failure, ..Op::Put(put).into() }),
        KvCommand::Txn(Op::Txn(Op::Delete(delete).into()).into()),
        KvCommand::Revoke { id: 6 },
        KvCommand::Compact { revision: 5 },
        KvCommand::SetQuota { bytes: 9_000 },
        KvCommand::SetClientUrl { node: 1, url: Some("http://h:1".into()) },
    ];
    let token = AccessToken { roles: vec![Role::Admin], until: None, ..access_token() };
    all.into_iter().map(Command::from).chain([create_token(token_name(), token, vec!["k".into()])]).collect()
}

/// Returns the documents that the commands leave.
pub(crate) fn records() -> Vec<(RecordKey, Record)> {
    let (mut state, term) = (State::empty(leaseward_state::Generation(0)), Term(1));
    for command in [Command::RaiseFeatureLevel { to: 25, term }].into_iter().chain(commands()) {
        let (revision, ms) = (state.revision().next(), state.revision().0 * 5_000);
        state.apply(&Entry { revision, term, at: UnixMillis(ms), elapsed: ClusterMillis(ms), request: command.into() });
    }
    state.records().filter(|(key, _)| matches!(key, RecordKey::Doc(..))).collect()
}
