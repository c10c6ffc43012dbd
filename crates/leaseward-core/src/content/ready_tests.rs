//! Tests the validation of manifests that a client constructed itself.

use leaseward_state::config::{Chunk, Manifest, ManifestEntry, ManifestNode};
use leaseward_sync::digest_of;

use super::collect_tests::Voters;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifest_that_does_not_match_its_blobs_is_refused() {
    let voters = Voters::start(1).await;
    let content = &voters.contents[0];
    let put = |bytes: &[u8]| {
        content.store.put(digest_of(bytes), bytes).unwrap();
        digest_of(bytes)
    };
    let single_file_manifest = |parts: &[(Digest, u32)], digest: Digest| {
        let chunks: Vec<_> = parts.iter().map(|(digest, size)| Chunk { digest: *digest, size: *size }).collect();
        let size = chunks.iter().map(|chunk| u64::from(chunk.size)).sum();
        let node = ManifestNode::File { mode: 0o644, size, digest, chunks };
        put(&manifest::encode(&Manifest { entries: vec![ManifestEntry { path: "a".into(), node }], xattrs: None }))
    };
    let (shared, other, large, live) = (put(b"max "), put(b"9999"), put(&vec![7; 3 << 20]), digest_of(b"max 1000"));
    let first = single_file_manifest(&[(shared, 4), (put(b"1000"), 4)], live);
    for base in [None, Some(None), Some(Some((1, first)))] {
        for (parts, name) in [(vec![(large, 1)], large), (vec![(other, 5)], other), (vec![(shared, 3)], shared)] {
            let refused = content.ready(base, single_file_manifest(&parts, name)).await.unwrap_err();
            assert_eq!(refused.code(), "LW0804", "{parts:?}: {refused}");
        }
    }
    let base = Some(Some((1, first)));
    let refused = content.ready(base, single_file_manifest(&[(shared, 4), (other, 4)], live)).await.unwrap_err();
    assert!(refused.to_string().contains("belongs to another file"), "members would keep what they have: {refused}");
    let rechunked = single_file_manifest(&[(put(b"max"), 3), (put(b" 1000"), 5)], live);
    content.ready(base, rechunked).await.expect("the same file with other chunk boundaries is valid");
    content.store.remove(shared).unwrap();
    let refused =
        content.ready(base, single_file_manifest(&[(shared, 1), (put(b"1000"), 4)], other)).await.unwrap_err();
    assert_eq!(refused.code(), "LW0804", "a missing chunk is checked against the previous version: {refused}");
    voters.replicas[0].stop().await;
}
