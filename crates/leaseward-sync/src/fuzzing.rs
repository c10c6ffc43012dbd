//! The fuzzing entry point for the files that a member reads. It adds their checksums, which mutation cannot find.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::fs::binds::in_table;
use crate::install::files::journal;
use crate::install::tree::{Record, slot};
use crate::store::pack;

/// Returns whether the bytes are a journal, a state slot, a tree record, a pack, or a mount table with a bind mount
/// from `/srv` on device `8:1`. Panics on a parser's bug.
pub fn fuzz_member_file(bytes: &[u8]) -> bool {
    let binds = in_table(&String::from_utf8_lossy(bytes), "8:1", Path::new("/srv"), None);
    assert!(binds.iter().all(|bind| bind.source.is_relative()));
    journal::fuzz(bytes) | slot::fuzz(bytes) | is_record(bytes) | is_pack(bytes) | !binds.is_empty()
}

fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat()
}

fn is_record(bytes: &[u8]) -> bool {
    let Some(encoded) = Record::decode(&with_checksum(bytes)).map(|record| record.encode()) else { return false };
    assert_eq!(Record::decode(&encoded).expect("an encoded record decodes").encode(), encoded);
    true
}

/// Takes the bytes as the rows and the row count of a pack that has 16 bytes of frames.
fn is_pack(bytes: &[u8]) -> bool {
    let whole = [vec![0; 16], with_checksum(bytes), pack::MAGIC.to_vec()].concat();
    let mut file = File::from(memfd_create("pack", MemfdFlags::CLOEXEC).expect("a file in memory"));
    file.write_all(&whole).expect("the file is writable");
    pack::read(&file, Path::new("pack")).expect("no read goes past the end of the file").is_some()
}
