//! Tests that run the binary against fake and real clusters.

#[path = "../../src/args.rs"]
#[allow(dead_code, unreachable_pub, unused_imports, reason = "only the shape of the commands is looked at")]
mod args;
mod fake;
mod redact;
mod stage;
#[path = "../../src/timestamp.rs"]
mod timestamp;
#[path = "../../src/value.rs"]
#[allow(dead_code, reason = "as above")]
mod value;

mod dry_run;
mod examples;
mod export;
mod golden;
mod long;
mod offline;
mod published;
mod reference;
mod responses;
mod socket;
mod terminal;
mod typed;
mod validate;
