//! Tests that run the binary offline, against a fake cluster, or with a single node.

#[path = "../../src/args.rs"]
#[allow(dead_code, unreachable_pub, unused_imports, reason = "only the shape of the commands is used")]
mod args;
#[path = "../support/binary.rs"]
mod binary;
mod fake;
#[path = "../../src/value.rs"]
#[allow(dead_code, reason = "as above")]
mod value;

mod dry_run;
mod export;
mod import;
mod offline;
mod pagination;
mod publish;
mod reference;
mod responses;
mod socket;
mod special_names;
mod terminal;
mod validate;
