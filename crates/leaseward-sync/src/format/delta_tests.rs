//! Tests deltas: round trips of random edits, malformed input, and sizes on a generated workload.

use std::collections::BTreeMap;

use leaseward_state::config::ManifestNode;

use super::*;
use crate::limits::CHUNK_BYTES_MAX;

/// A tree in memory: its files by path.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;
pub(crate) type Blobs = BTreeMap<Digest, Vec<u8>>;

fn cut(bytes: &[u8], blobs: &mut Blobs) -> Vec<Chunk> {
    let keep = |content: &[u8], blobs: &mut Blobs| {
        let digest = digest_of(content);
        blobs.insert(digest, content.to_vec());
        Chunk { digest, size: content.len() as u32 }
    };
    match bytes.len() {
        0 => vec![],
        small if small <= CHUNK_BYTES_MAX => vec![keep(bytes, blobs)],
        _ => fastcdc::v2020::FastCDC::new(bytes, 16 << 10, 64 << 10, 256 << 10)
            .map(|cut| keep(&bytes[cut.offset..cut.offset + cut.length], blobs))
            .collect(),
    }
}

pub(crate) fn tree(files: &Files, blobs: &mut Blobs) -> EncodedManifest {
    let mut entries = Vec::new();
    let mut directories = std::collections::BTreeSet::new();
    for (path, bytes) in files {
        if let Some((dir, _)) = path.rsplit_once('/')
            && directories.insert(dir.to_owned())
        {
            entries.push(leaseward_state::config::ManifestEntry {
                path: dir.to_owned(),
                node: ManifestNode::Directory { mode: 0o755 },
            });
        }
        let chunks = cut(bytes, blobs);
        let node = ManifestNode::File { mode: 0o644, size: bytes.len() as u64, digest: digest_of(bytes), chunks };
        entries.push(leaseward_state::config::ManifestEntry { path: path.clone(), node });
    }
    entries.sort_by(|one, other| one.path.cmp(&other.path));
    EncodedManifest::new(Manifest { entries, ..Manifest::default() })
}

/// A deterministic random number generator.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    fn below(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }

    pub(crate) fn text(&mut self, size: usize) -> Vec<u8> {
        let mut text = Vec::with_capacity(size + 32);
        while text.len() < size {
            let (key, value) = (self.below(5_000), self.below(1 << 31));
            text.extend_from_slice(format!("setting.{key} = {value:x}\n").as_bytes());
        }
        text.truncate(size);
        text
    }
}

const FORMS: [Form; 2] = [Form::Whole, Form::Parts];

/// Measurements of one delta round trip.
struct RoundTripStats {
    bytes: usize,
    /// The most bytes decoded in one batch.
    max_batch_bytes: usize,
    /// Bytes of new chunks that the delta left out.
    left_out: usize,
}

/// Encodes, decodes and compares.
fn round_trip_in(form: Form, old_files: &Files, new_files: &Files) -> RoundTripStats {
    round_trip_within(usize::MAX, form, old_files, new_files)
}

/// Like [`round_trip_in`], with a delta of at most `max_bytes`.
fn round_trip_within(max_bytes: usize, form: Form, old_files: &Files, new_files: &Files) -> RoundTripStats {
    let (mut old, mut new) = (Blobs::new(), Blobs::new());
    let (base, next) = (tree(old_files, &mut old), tree(new_files, &mut new));
    new.retain(|digest, _| !old.contains_key(digest));
    let read = |chunk: Chunk| Ok(old.get(&chunk.digest).unwrap_or_else(|| &new[&chunk.digest]).clone());
    let bytes = encode(form, &base, &next, &read, max_bytes).unwrap().expect("it fits");
    let delta = Delta::open(&bytes).unwrap();
    assert_eq!((delta.base(), delta.next()), (base.name(), next.name()));
    let mut max_batch_bytes = 0;
    // The reader has the base and nothing else.
    let decoded = delta.decode(&base, &|chunk| Ok(old[&chunk.digest].clone()), &mut |chunks| {
        max_batch_bytes = max_batch_bytes.max(chunks.iter().map(|(_, bytes)| bytes.len()).sum());
        assert!(chunks.into_iter().all(|(digest, bytes)| new.remove(&digest) == Some(bytes)), "duplicate chunk");
        Ok(())
    });
    assert!(decoded.unwrap() == next && new.is_empty() == delta.is_complete());
    assert_eq!(EncodedManifest::read(next.text().to_vec()).unwrap(), next);
    RoundTripStats { bytes: bytes.len(), max_batch_bytes, left_out: new.values().map(Vec::len).sum() }
}

/// Runs [`round_trip_in`] for each form. Returns the delta's size in the newest form.
fn round_trip(old_files: &Files, new_files: &Files) -> usize {
    FORMS.map(|form| round_trip_in(form, old_files, new_files).bytes)[1]
}

/// Gives a modified delta a valid checksum.
fn fix_checksum(bytes: &mut [u8]) {
    let crc = checksum(bytes);
    bytes[CRC_AT..HEADER].copy_from_slice(&crc.to_le_bytes());
}

/// Two versions: one file is edited, one is removed and one is added.
fn sample(blobs: &mut Blobs) -> [EncodedManifest; 2] {
    let text = |middle: &str| format!("{0}{middle}{0}", "one two ".repeat(9)).into_bytes();
    [[("a", text("three")), ("b", b"goes".to_vec())], [("a", text("four")), ("c", b"comes".to_vec())]]
        .map(|files| tree(&files.map(|(path, bytes)| (path.to_owned(), bytes)).into(), blobs))
}

#[test]
fn random_edits_round_trip() {
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let mut files = Files::new();
        for _ in 0..rng.below(30) {
            let size = [0, 5, 300, 9_000, 400_000][rng.below(5) as usize];
            let text = rng.text(size);
            files.insert(format!("d{}/f{}", rng.below(4), rng.below(20)), text);
        }
        let mut after = files.clone();
        for _ in 0..rng.below(12) {
            let Some(path) = after.keys().nth(rng.below(after.len().max(1) as u64) as usize).cloned() else { break };
            match rng.below(7) {
                0 => drop(after.remove(&path)),
                1 => {
                    let bytes = after.remove(&path).unwrap();
                    after.insert(format!("{path}-moved"), bytes);
                }
                2 => after.get_mut(&path).unwrap().splice(0..0, *b"head").for_each(drop),
                3 => after.get_mut(&path).unwrap().extend_from_slice(b"tail"),
                4 | 5 => {
                    let bytes = after.get_mut(&path).unwrap();
                    let from = rng.below(bytes.len() as u64 + 1) as usize;
                    let to = bytes.len().min(from + rng.below(600) as usize);
                    // Delete or duplicate a range, so that the same bytes could match as both prefix and suffix.
                    let inserted = bytes[from..to].repeat(2 * rng.below(2) as usize);
                    bytes.splice(from..to, inserted).for_each(drop);
                }
                _ => drop(after.insert(path + "-new", rng.text(500))),
            }
        }
        round_trip(&files, &after);
        round_trip(&after, &files);
        round_trip(&files, &files);
        round_trip(&Files::new(), &after);
    }
}

#[test]
fn corrupt_or_truncated_delta_is_refused() {
    let mut blobs = Blobs::new();
    let [v1, v2] = sample(&mut blobs);
    let read = |chunk: Chunk| Ok(blobs[&chunk.digest].clone());
    let decode = |bytes: &[u8], base, read: &ReadChunk<'_>| {
        Delta::open(bytes)?.decode(base, read, &mut |chunks| {
            assert!(
                chunks.iter().all(|(digest, bytes)| blobs.get(digest) == Some(bytes)),
                "an invalid chunk was stored"
            );
            Ok(())
        })
    };
    for form in FORMS {
        let good = encode(form, &v1, &v2, &read, usize::MAX).unwrap().unwrap();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes, &v1, &read).is_err(), "bit {bit}");
            fix_checksum(&mut bytes);
            assert!(
                decode(&bytes, &v1, &read).ok().is_none_or(|decoded| decoded == v2),
                "bit {bit}: decoded a different manifest"
            );
        }
        for length in 0..good.len() {
            assert!(Delta::open(&good[..length]).is_err());
        }
        // A wrong base, and a modified chunk of the base.
        assert!(decode(&good, &v2, &read).is_err());
        let wrong = |chunk: Chunk| Ok(vec![b'x'; chunk.size as usize]);
        assert_eq!(decode(&good, &v1, &wrong).unwrap_err().code(), "LW0810");
    }
}

/// Deltas are stored in logs, snapshots and backups. Only decoding is pinned, because another zstd version may encode
/// differently.
#[test]
fn stored_deltas_of_each_form_decode() {
    let names = "c4303750645f34e4053cde9885a4e9082e7f7a3bd8fe3c12dbeb43b5705cc417\
                 c9ccdc7a56c648599d9b004a27d0af7b71251fd3a64a432d6680615bc8303171";
    let stored = [
        "c0000000720000009900000024fc652028b52ffd20c04d030012c91610a02579acc4bf7f1052caf689e68addacc1bd5e75bd2110\
         2e473be783669e337253857d32353a3b8c6abb0920c194774a8c8353b41db508c3407c4759118df7d571614dfaa5d0f2e4e54dbd\
         573dc16a648d52e3240cb7e86f0b17030006c8218071c3db580128b52ffd2099b5000048666f7572636f6d6573040040801e41a2\
         ae48385180",
        "c000000027000000990000000ad1319428b52ffd20c0f5000068203d206366383636323632380a0500499bd15f46021870924990\
         742f200201484804020000051228b52ffd2009490000666f7572636f6d65730a1cd45b",
    ];
    let mut blobs = Blobs::new();
    let [v1, v2] = sample(&mut blobs);
    for (form, rest) in (1..).zip(stored) {
        let hex = format!("4c57444c0{form}000000{names}{rest}");
        let bytes: Vec<u8> =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
        let decoded =
            Delta::open(&bytes).unwrap().decode(&v1, &|chunk| Ok(blobs[&chunk.digest].clone()), &mut |_| Ok(()));
        assert_eq!(decoded.unwrap(), v2);
    }
}

#[test]
fn oversized_parts_are_refused_before_any_read() {
    let base = tree(&Files::from([("a".into(), vec![0; CHUNK_BYTES_MAX])]), &mut Blobs::new());
    let never = |_: Chunk| -> Result<Vec<u8>> { panic!("nothing is read") };
    let refusal = |[old, head, tail, inserted]: [u32; 4], splices, parts| {
        let part =
            parts::Part { splices: vec![parts::Splice { old, head, tail, inserted }; splices], frame: &[], check: 0 };
        let mut bytes = encode(Form::Parts, &base, &base, &never, usize::MAX).unwrap().unwrap();
        bytes.extend(part.write().repeat(parts));
        fix_checksum(&mut bytes);
        Delta::open(&bytes).unwrap().decode(&base, &never, &mut |_| Ok(())).unwrap_err().to_string()
    };
    assert!(refusal([2, 0, 0, 0], 1, 1).contains("a nonexistent chunk"));
    assert!(refusal([0; 4], 0, 1).contains("a part is empty"));
    for splice in [[0, 1, 0, 0], [1, u32::MAX, 2, 0], [1, 1, 0, CHUNK_BYTES_MAX as u32]] {
        assert!(refusal(splice, 1, 1).contains("does not fit its chunk"), "{splice:?}");
    }
    assert!(refusal([1, 0, 0, 0], 257, 1).contains("exceeds the limit"), "memory");
    assert!(refusal([1, 0, 0, 0], 256, 33).contains("exceeds the limit"), "time");
    assert!(refusal([0, 0, 0, 1], 300_000, 1).contains("exceeds the limit"), "more chunks than a manifest names");
    assert!(refusal([1, 1, 0, 0], 1, 1).contains("length mismatch"), "larger than the header declares");
}

#[test]
fn base_with_two_sizes_for_one_digest_uses_the_true_size() {
    let mut blobs = Blobs::new();
    let [v1, v2] = sample(&mut blobs);
    let mut v1 = v1.into_manifest();
    let digest = v1.entries[0].node.chunks()[0].digest;
    v1.entries[1].node = ManifestNode::File { mode: 0o644, size: 1, digest, chunks: vec![Chunk { digest, size: 1 }] };
    let (v1, read) = (EncodedManifest::new(v1), |chunk: Chunk| Ok(blobs[&chunk.digest].clone()));
    let bytes = encode(Form::Parts, &v1, &v2, &read, usize::MAX).unwrap().unwrap();
    assert_eq!(Delta::open(&bytes).unwrap().decode(&v1, &read, &mut |_| Ok(())).unwrap(), v2);
}

#[test]
fn a_manifest_without_its_chunks_is_refused() {
    let mut blobs = Blobs::new();
    let [v1, v2] = sample(&mut blobs);
    let read = |chunk: Chunk| Ok(blobs[&chunk.digest].clone());
    let mut bytes = encode(Form::Whole, &v1, &v2, &read, usize::MAX).unwrap().unwrap();
    bytes.truncate(HEADER + Delta::open(&bytes).unwrap().manifest.len());
    bytes[80..CRC_AT].fill(0);
    for form in FORMS {
        bytes[4] = form as u8;
        fix_checksum(&mut bytes);
        let refusal = Delta::open(&bytes).unwrap().decode(&v1, &read, &mut |_| Ok(())).unwrap_err();
        assert!(refusal.to_string().contains("do not match the manifest"), "{refusal}");
    }
}

/// Returns incompressible bytes.
pub(crate) fn noise(seed: usize, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

#[test]
fn edits_larger_than_memory_cost_less_than_their_digests() {
    let files: Files = (0..400).map(|i| (format!("f{i}"), noise(i, 100 << 10))).collect();
    let mut after = files.clone();
    after.values_mut().zip(0..).for_each(|(bytes, i)| bytes.insert(i * 200, 0));
    let RoundTripStats { bytes, max_batch_bytes, .. } = round_trip_in(Form::Parts, &files, &after);
    assert!(bytes < 400 * 32 && max_batch_bytes <= 1 << 20, "{bytes} {max_batch_bytes}");
}

#[test]
fn file_larger_than_memory_may_change_everywhere_and_grow() {
    let (old, more) = (noise(1, 40 << 20), noise(2, 1 << 20));
    // No chunk keeps its size.
    let new = [more.as_slice(), &old].concat().chunks(16 << 10).collect::<Vec<_>>().join(&0);
    let [old, new] = [old, new].map(|bytes| Files::from([("db".into(), bytes)]));
    let RoundTripStats { bytes, max_batch_bytes, .. } = round_trip_in(Form::Parts, &old, &new);
    assert!(bytes < more.len() + (100 << 10) && max_batch_bytes < 13 << 20, "{bytes} {max_batch_bytes}");
}

/// Returns a tree of one file with these bytes, with at least one byte changed in each chunk.
pub(crate) fn edited_all_over(mut bytes: Vec<u8>) -> Files {
    bytes.iter_mut().step_by(16 << 10).for_each(|byte| *byte ^= 1);
    Files::from([("db".into(), bytes)])
}

#[test]
fn large_file_is_encoded_by_stretches_unless_they_are_reordered() {
    let old = Files::from([("db".into(), noise(1, 12 << 20))]);
    let (head, tail) = old["db"].split_at(4 << 20);
    let RoundTripStats { bytes, max_batch_bytes, .. } =
        round_trip_in(Form::Parts, &old, &edited_all_over(tail.to_vec()));
    assert!(bytes < CHUNK_BYTES_MAX && max_batch_bytes < 2 << 20, "{bytes} {max_batch_bytes}");
    let bytes = round_trip_in(Form::Parts, &old, &edited_all_over([tail, head].concat())).bytes;
    assert!(bytes < 30_000, "{bytes}");
}

#[test]
fn edits_stay_cheap_when_other_parts_do_not_fit() {
    let (max_bytes, large) = (2 << 20, 1_200_000);
    let rebuilt = |seed: usize| (0..4).map(move |i| (format!("{i}.jar"), noise(seed + i, large)));
    let old: Files = rebuilt(10).chain([("db".into(), noise(2, 5 << 20))]).collect();
    let mut new = old.clone();
    new.extend(edited_all_over(old["db"].clone()));
    new.extend((0..100).map(|i| (format!("generated-{i}"), vec![i; 100_000])));
    assert_eq!(
        round_trip_within(max_bytes, Form::SomeParts, &old, &new).left_out,
        0,
        "the delta has every part that fits"
    );
    new.retain(|path, _| !path.starts_with("generated"));
    new.extend(rebuilt(20).chain([("comes".into(), noise(4, 2 * large))]));
    let RoundTripStats { bytes, left_out, .. } = round_trip_within(max_bytes, Form::SomeParts, &old, &new);
    assert!(bytes < 20_000 && left_out == 6 * large, "{bytes} {left_out}");
}

#[test]
fn edit_stays_cheap_after_a_rename_or_a_copy() {
    let files: Files = (0..10).map(|i| (format!("f{i}"), noise(i, 20_000))).collect();
    let edited = |ending: &str| -> Files {
        files.iter().map(|(path, bytes)| (format!("{path}{ending}"), [b"head", &bytes[..], b"tail"].concat())).collect()
    };
    assert!(round_trip(&files, &edited(".new")) < 1_000);
    let mut with_copy = edited("");
    with_copy.extend(files.iter().map(|(path, bytes)| (format!("{path}.old"), bytes.clone())));
    assert!(round_trip(&files, &with_copy) < 1_000);
}

#[test]
fn oversized_change_gives_no_delta() {
    let mut blobs = Blobs::new();
    let v1 = tree(&Files::from([("a".into(), b"x".to_vec())]), &mut blobs);
    let v2 = tree(&Files::from([("a".into(), noise(1, 100_000))]), &mut blobs);
    let read = |chunk: Chunk| Ok(blobs[&chunk.digest].clone());
    for form in [Form::Whole, Form::Parts, Form::SomeParts] {
        assert_eq!(encode(form, &v1, &v2, &read, 50_000).unwrap(), None);
        assert!(encode(form, &v1, &v2, &read, 110_000).unwrap().is_some());
    }
    // No chunk is read, because a manifest may reference more than fits in memory.
    let chunk = |i: u32| Chunk { digest: digest_of(&i.to_le_bytes()), size: CHUNK_BYTES_MAX as u32 };
    let chunks: Vec<_> = (0..8_200).map(chunk).collect();
    let size = chunks.iter().map(|chunk| u64::from(chunk.size)).sum();
    let node = ManifestNode::File { mode: 0o644, size, digest: digest_of(b"large"), chunks };
    let large = EncodedManifest::new(Manifest {
        entries: vec![leaseward_state::config::ManifestEntry { path: "l".into(), node }],
        ..Manifest::default()
    });
    let never = |_: Chunk| -> Result<Vec<u8>> { panic!("nothing is read") };
    for form in FORMS {
        assert_eq!(encode(form, &EncodedManifest::default(), &large, &never, usize::MAX).unwrap(), None);
    }
}

/// Two thousand files with twenty-odd megabytes, of which one is large.
fn site() -> Files {
    let mut rng = Rng(7);
    let mut files = Files::new();
    for i in 0..2_000_u64 {
        let size = [400, 1_500, 4_000, 9_000, 40_000][rng.below(5) as usize];
        files.insert(format!("dir{:02}/file{i:04}.conf", i % 40), rng.text(size));
    }
    files.insert("data/records.db".into(), rng.text(3 << 20));
    files
}

#[test]
fn delta_size_follows_the_size_of_the_edit() {
    let files = site();
    let paths: Vec<String> = files.keys().cloned().collect();
    let edited = |edit: &dyn Fn(usize, &mut Vec<u8>)| {
        let mut after = files.clone();
        for (i, path) in paths.iter().enumerate() {
            edit(i, after.get_mut(path).unwrap());
        }
        round_trip(&files, &after)
    };
    let edit1 = edited(&|i, bytes| {
        if i % 100 == 1 {
            let at = bytes.len() / 2;
            bytes.splice(at..at + 8, *b"changed!").for_each(drop);
        }
    });
    let insert = edited(&|i, bytes| {
        if i % 100 == 1 {
            bytes.splice(0..0, *b"# a new head\n").for_each(drop);
        }
    });
    let scattered = edited(&|i, bytes| {
        if paths[i] == "data/records.db" {
            for page in (0..bytes.len() / 4096).step_by(20) {
                bytes[page * 4096..page * 4096 + 16].copy_from_slice(b"sixteen new byte");
            }
        }
    });
    let mut renamed = files.clone();
    for path in paths.iter().filter(|path| path.starts_with("dir01/")) {
        let bytes = renamed.remove(path).unwrap();
        renamed.insert(path.replacen("dir01", "moved", 1), bytes);
    }
    let rename = round_trip(&files, &renamed);
    println!("edit1 {edit1}, insert {insert}, scattered {scattered}, rename {rename}");
    assert!(edit1 < 4_000 && insert < 4_000 && scattered < 16_000 && rename < 2_000);
}
