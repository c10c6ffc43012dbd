//! The fuzzing entry points for what a member reads. They add checksums, which mutation cannot find.

use std::assert_matches;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use leaseward_state::config::{Manifest, ManifestNode};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::format::secret::Key;
use crate::fs::binds::in_table;
use crate::fs::space::unwritten;
use crate::install::files::journal;
use crate::install::tree::{Record, slot};
use crate::member::hooks::orphan::parse_pid;
use crate::member::task::unignored;
use crate::member::template::Facts;
use crate::member::{attribution, render};
use crate::store::{self, pack};

/// Returns whether the bytes are one of a member's files or kernel inputs. A mount table needs a bind mount from
/// `/srv` on device `8:1`. Panics on a parser's bug.
pub fn fuzz_member_file(bytes: &[u8]) -> bool {
    let text = &*String::from_utf8_lossy(bytes);
    let binds = in_table(bytes, "8:1", Path::new("/srv"), None);
    assert!(binds.iter().all(|bind| bind.source.is_relative()));
    journal::fuzz(bytes)
        | slot::fuzz(bytes)
        | is_record(bytes)
        | is_pack(bytes)
        | !binds.is_empty()
        | attribution::fuzz(bytes)
        | unignored::fuzz(text)
        | Key::parse(text).is_some()
        | parse_pid(text).is_some()
        | store::parse(text).is_some()
        | unwritten(text).is_some()
}

/// Returns whether an overlay applies to machine `m1` in zone `east`. `published` must list every directory.
pub fn fuzz_overlays(published: &Manifest) -> bool {
    let facts = Facts { machine: "m1".to_owned(), labels: [("zone".to_owned(), "east".to_owned())].into() };
    let overlaid = render::apply_overlays(published, &facts, true);
    for (path, from) in &overlaid.from {
        let layer = from.strip_suffix(path.as_str());
        assert_matches!(layer, Some("@machine=m1/" | "@zone=east/"), "{from} is for another machine");
    }
    for (parent, _) in overlaid.manifest.entries.iter().filter_map(|entry| entry.path.rsplit_once('/')) {
        let node = overlaid.manifest.entry(parent).map(|entry| &entry.node);
        assert_matches!(node, Some(ManifestNode::Directory { .. }), "{parent} is not a directory");
    }
    !overlaid.from.is_empty()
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
    let pack_bytes = [vec![0; 16], with_checksum(bytes), pack::MAGIC.to_vec()].concat();
    let mut file = File::from(memfd_create("pack", MemfdFlags::CLOEXEC).expect("a file in memory"));
    file.write_all(&pack_bytes).expect("the file is writable");
    pack::read(&file, Path::new("pack")).expect("no read goes past the end of the file").is_some()
}
