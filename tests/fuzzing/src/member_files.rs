//! What a member reads from its machine: state files, packs, keys, secrets, ACLs, kernel tables and fanotify events.

use std::sync::LazyLock;

use leaseward_sync::format::manifest;
use leaseward_sync::format::secret::Key;
use leaseward_sync::{Acl, fuzz_member_file};

use crate::content::tree;

const MODE: u32 = 0o664;

const KEY_FILE: &str = "leaseward-key-1:0707070707070707070707070707070707070707070707070707070707070707\n";

static KEY: LazyLock<Key> = LazyLock::new(|| {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), KEY_FILE).expect("the file is writable");
    Key::read(file.path()).expect("the key is valid")
});

pub(crate) fn run(bytes: &[u8]) -> bool {
    let modes = [Acl::decode(bytes), Acl::parse(&String::from_utf8_lossy(bytes))].map(|acl| acl.published_mode(MODE));
    assert!(modes.iter().all(|mode| mode & !MODE == 0), "an ACL widens a mode");
    let secret = KEY.open("path", bytes.to_vec()).inspect(|plain| assert_eq!(plain.as_slice(), b"secret"));
    // Only an ACL with an entry for the group leaves the group any permission.
    fuzz_member_file(bytes) || secret.is_ok() || modes.iter().any(|mode| mode & 0o070 != 0)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (text, stamps) = (manifest::encode(&tree()), vec![1_u8; 48 * tree().entries.len()]);
    let length = (text.len() as u64).to_le_bytes();
    let journal: &[&[u8]] = &[&3_u64.to_le_bytes(), &length, &text, b"d493 a\0p1 a/b\0r c\0x d\0"];
    let record: &[&[u8]] = &[b"LWREC\0\0\x01", &length, &text, &stamps];
    let slot: &[&[u8]] = &[b"LWST", &[0; 12], &[1, 2], &[1; 195]];
    let pack: &[&[u8]] = &[&[7; 32], &16_u32.to_le_bytes(), &1_u32.to_le_bytes()];
    let event: &[&[u8]] = &[&48_u32.to_ne_bytes(), &[0; 20], &[2; 12], &2_u32.to_ne_bytes(), &[1; 6], b"a\0"];
    vec![
        event.concat().repeat(2),
        [&3_u64.to_le_bytes()[..], &text].concat(),
        Vec::from(KEY_FILE),
        b"1 2\0+*.pid\0-cache\0".to_vec(),
        b"4711 12 boot".to_vec(),
        b"0000000007.pack".to_vec(),
        b"Dirty: 144 kB\nWriteback: 2 kB\n".to_vec(),
        journal.concat(),
        record.concat(),
        slot.concat(),
        pack.concat(),
        b"1 0 8:1 / / rw\n2 1 8:1 /srv/a\\040b//deleted /mnt rw\n".to_vec(),
        b"user::rw-,user:7:r--,group::rw- #effective\nmask::r--,other::---".to_vec(),
        vec![2, 0, 0, 0, 4, 0, 6, 0, 0, 0, 0, 0, 8, 0, 4, 0, 7, 0, 0, 0],
        KEY.seal("path", b"secret".to_vec()).expect("the secret is small"),
    ]
}
