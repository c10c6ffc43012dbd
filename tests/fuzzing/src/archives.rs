//! The tar files of `config publish --tar`. They are validated in memory and never unpacked.

use leaseward_cli::fuzzing::tar_file;
use tar::{Builder, EntryType, Header};

const BLOCK_BYTES: usize = 512;

pub(crate) fn run(bytes: &[u8]) -> bool {
    tar_file(bytes) | tar_file(&repaired(bytes))
}

/// Restores the header checksums and the end marker, which most mutations break.
fn repaired(bytes: &[u8]) -> Vec<u8> {
    let mut tar = bytes.to_vec();
    tar.resize(bytes.len().next_multiple_of(BLOCK_BYTES) + 2 * BLOCK_BYTES, 0);
    for block in tar.as_chunks_mut::<BLOCK_BYTES>().0 {
        let mut header = Header::from_byte_slice(block.as_slice()).clone();
        if header.cksum().is_ok() {
            header.set_cksum();
            *block = *header.as_bytes();
        }
    }
    tar
}

fn archive(mut header: Header, pax: &[(&str, &str)], entries: &[(EntryType, &str)]) -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    tar.append_pax_extensions(pax.iter().map(|(key, value)| (*key, value.as_bytes()))).expect("valid extensions");
    for &(kind, path) in entries {
        let content = if kind.is_file() { "content" } else { "" };
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        let appended = match kind {
            EntryType::Link | EntryType::Symlink => tar.append_link(&mut header.clone(), path, entries[0].1),
            _ => tar.append_data(&mut header.clone(), path, content.as_bytes()),
        };
        appended.expect("a valid entry");
    }
    tar.into_inner().expect("a write to memory succeeds")
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    use EntryType::{Directory, Fifo, Link, Regular, Symlink};

    let long = "deep".repeat(30);
    let pax = [
        ("path", "a/c"),
        ("size", "7"),
        ("SCHILY.xattr.user.a%3Db", "value"),
        ("SCHILY.acl.access", "user::rw-,user:app:rw-,group::r--,mask::rw-,other::---"),
    ];
    vec![
        archive(Header::new_gnu(), &[], &[(Regular, "a/b"), (Symlink, "c"), (Link, "b/d"), (Directory, "e")]),
        archive(Header::new_gnu(), &[], &[(Regular, long.as_str()), (Symlink, "a")]),
        archive(Header::new_ustar(), &pax, &[(Regular, "a/b")]),
        archive(Header::new_old(), &[], &[(Fifo, "a.pipe"), (Symlink, "c")]),
    ]
}
