//! Runs every command and every example of the help against a real cluster.

#[path = "../../src/args.rs"]
#[allow(dead_code, unreachable_pub, unused_imports, reason = "only the shape of the commands is used")]
mod args;
#[path = "../support/binary.rs"]
mod binary;
#[path = "../support/cluster.rs"]
mod cluster;
mod redact;
#[path = "../../src/value.rs"]
#[allow(dead_code, reason = "as above")]
mod value;

mod examples;
mod golden;
