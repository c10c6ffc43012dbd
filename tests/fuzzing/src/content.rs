//! The content of config sets: manifests, overlays, deltas, patches and blobs.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_raft::codec;
use leaseward_state::config::links::Links;
use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode};
use leaseward_sync::format::patch::{Outline, Part};
use leaseward_sync::format::{delta, frame, manifest};
use leaseward_sync::{EncodedManifest, fuzz_overlays};

use crate::recorded::golden;

/// The base that patches are applied to.
const PATCHED: &[u8] = include_bytes!("../../../config/examples/hello.toml");

pub(crate) fn tree() -> Manifest {
    codec::decode("manifest", &golden!("manifest")[0]).expect("golden")
}

pub(crate) fn manifests(bytes: &[u8]) -> bool {
    is_manifest(bytes) || is_manifest(&with_last_line(bytes)) || overlays(bytes)
}

/// Corrects a manifest's entry count and checksum, so that mutations reach the validation.
fn with_last_line(bytes: &[u8]) -> Vec<u8> {
    let mut lines: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
    lines.pop();
    let entries = lines.iter().filter(|line| matches!(line, [b'd' | b'f' | b'l', b' ', ..])).count();
    let body: Vec<u8> = lines.concat();
    let end = format!("end {entries} {:08x}\n", crc32c::crc32c(&body));
    [body, end.into_bytes()].concat()
}

fn is_manifest(bytes: &[u8]) -> bool {
    let Ok(tree) = manifest::decode(bytes) else { return false };
    assert!(manifest::check_with(&tree, Links::Any).is_ok(), "a decoded manifest is invalid");
    assert_eq!(manifest::encode(&tree), bytes, "a manifest has two encodings");
    true
}

/// Reads each of the first lines as the path of an empty file.
fn overlays(bytes: &[u8]) -> bool {
    let (text, mut nodes) = (String::from_utf8_lossy(&bytes[..bytes.len().min(512)]), BTreeMap::new());
    let digest = leaseward_sync::digest_of(b"");
    for path in text.lines() {
        nodes.entry(path).or_insert(ManifestNode::File { mode: 0o644, size: 0, digest, chunks: Vec::new() });
        nodes.extend(path.match_indices('/').map(|(end, _)| (&path[..end], ManifestNode::Directory { mode: 0o755 })));
    }
    let entries = nodes.into_iter().map(|(path, node)| ManifestEntry { path: path.to_owned(), node }).collect();
    let tree = Manifest { entries, xattrs: None };
    manifest::check_with(&tree, Links::Any).is_ok() && fuzz_overlays(&tree)
}

pub(crate) fn manifest_seeds() -> Vec<Vec<u8>> {
    let paths = b"a/b\nc\n@zone=east/a\n@zone=east/c.tmpl\n@zone=west/d\n@machine=m1/a/e";
    vec![manifest::encode(&Manifest::default()), manifest::encode(&tree()), paths.to_vec()]
}

pub(crate) fn deltas(bytes: &[u8]) -> bool {
    let Ok(delta) = delta::Delta::open(bytes) else { return false };
    let no_chunks = |_: Chunk| Err(leaseward_sync::Error::BadDelta { why: "the base has no chunks".to_owned() });
    let Ok(decoded) = delta.decode(&EncodedManifest::default(), &no_chunks, &mut |_| Ok(())) else { return false };
    assert_eq!(leaseward_sync::digest_of(decoded.text()), delta.next(), "the result differs from the header");
    true
}

pub(crate) fn delta_seeds() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("app.conf"), "user = \"pay\"\n").expect("written");
    std::fs::write(dir.path().join("zeroes"), [0; 3_000]).expect("written");
    let scanned = leaseward_sync::scan(dir.path()).expect("our own files");
    let empty = EncodedManifest::default();
    let read = |chunk: Chunk| scanned.read(chunk.digest);
    let make = |form, next| delta::encode(form, &empty, next, &read, 1 << 20).expect("it can be read");
    let deltas_for = |form| [&empty, scanned.encoded_manifest()].map(|next| make(form, next).expect("it is small"));
    [delta::Form::Whole, delta::Form::Parts].map(deltas_for).concat()
}

/// Reads the bytes as parts, as a signature and as a patch.
pub(crate) fn patches(bytes: &[u8]) -> bool {
    let parts = Part::split(bytes).inspect(|parts| assert_eq!(Part::join(parts), bytes, "parts have two encodings"));
    let signed = Outline { old: Vec::new(), sizes: Vec::new() }.patch(bytes.to_vec(), PATCHED);
    let decoded = Outline::decode(bytes).and_then(|(outline, patch)| {
        drop(outline.signature(PATCHED));
        let decoded = outline.apply(PATCHED, patch)?;
        assert!(
            outline.blobs(&decoded).map(|blob| blob.len() as u32).eq(outline.sizes.clone()),
            "the result differs from the header"
        );
        Ok(())
    });
    parts.is_ok_and(|parts| !parts.is_empty()) || signed.is_ok() || decoded.is_ok()
}

pub(crate) fn patch_seeds() -> Vec<Vec<u8>> {
    let old = vec![leaseward_sync::digest_of(PATCHED)];
    let outline = Outline { old: old.clone(), sizes: vec![4, PATCHED.len() as u32] };
    let signature = outline.signature(PATCHED);
    let patch = outline.patch(signature.clone(), &[b"head", PATCHED].concat()).expect("our own signature");
    vec![Part::join(&[Part { old, new: vec![Digest([7; 32])] }]), signature, patch]
}

pub(crate) fn blobs(bytes: &[u8]) -> bool {
    let origin = Path::new("fuzzed");
    // A digest and one frame.
    let mut found = bytes.split_first_chunk().is_some_and(|(name, frame)| {
        let is_checked = frame::check(Digest(*name), frame, origin).is_ok();
        is_checked && frame::unpack(Digest(*name), frame, origin).is_ok()
    });
    // A batch of frames.
    for (digest, frame) in frame::split(bytes).into_iter().flatten() {
        if let Ok(plain) = frame::unpack(digest, frame, origin) {
            assert_eq!(leaseward_sync::digest_of(&plain), digest, "a blob differs from its digest");
            found = true;
        }
    }
    found
}

pub(crate) fn blob_seeds() -> Vec<Vec<u8>> {
    let plain = [&b"a"[..], &[7; 3_000], b"user = \"pay\"\n"];
    let packed = plain.map(|bytes| (leaseward_sync::digest_of(bytes), frame::pack(bytes)));
    let frames: Vec<_> = packed.into_iter().map(|(digest, frame)| (digest, frame.expect("packed"))).collect();
    vec![frame::join(&frames), frame::join(&frames[..1]), [&frames[0].0.0[..], &frames[0].1].concat()]
}
