//! Runs the fuzz targets on all earlier findings (`corpus/`) and on seeded mutations of their seed inputs.
//!
//! `cargo xtask fuzz` runs a coverage-guided fuzzer. Its findings go into `corpus/` and become regression cases here.

use std::collections::BTreeSet;
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use leaseward_fuzz::{BODIES, TARGETS, Target};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

/// Boundary values for lengths and counts.
const NUMBERS: [u64; 6] = [0, 1, 0x7f, 0xffff, 0xffff_ffff, u64::MAX];

/// Returns a seed with a few bit flips, truncations, splices, boundary values or inserted bytes.
fn mutate(seeds: &[Vec<u8>], random: &mut SmallRng) -> Vec<u8> {
    let mut bytes = seeds[random.random_range(0..seeds.len())].clone();
    for _ in 0..random.random_range(1..6) {
        let offset = random.random_range(0..=bytes.len());
        match random.random_range(0..5) {
            0 if offset < bytes.len() => bytes[offset] ^= 1 << random.random_range(0..8),
            1 => bytes.truncate(offset),
            2 => {
                let other = &seeds[random.random_range(0..seeds.len())];
                let length = random.random_range(0..=other.len().min(64));
                let from = random.random_range(0..=other.len() - length);
                bytes.splice(offset..offset, other[from..from + length].iter().copied());
            }
            3 => {
                let number = NUMBERS[random.random_range(0..NUMBERS.len())].to_le_bytes();
                let size = [1, 2, 4, 8][random.random_range(0..4_usize)].min(bytes.len() - offset);
                bytes[offset..offset + size].copy_from_slice(&number[..size]);
            }
            _ => bytes.insert(offset, random.random()),
        }
    }
    bytes
}

/// Returns whether the target accepted the input, or the input in hexadecimal if the target panicked.
fn run(target: &Target, bytes: &[u8]) -> Result<bool, String> {
    catch_unwind(|| (target.run)(bytes))
        .map_err(|_| format!("panicked on {}", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()))
}

/// Returns a target's failing seeds, and its first failing mutation.
fn failures(target: &Target, seed: u64) -> Vec<String> {
    let Ok(seeds) = catch_unwind(target.seeds) else { return vec!["cannot build the seeds".to_owned()] };
    let mut failures = Vec::new();
    for (number, bytes) in seeds.iter().enumerate() {
        match run(target, bytes) {
            Ok(true) => {}
            // Mutations of an invalid seed would not get past the first check.
            Ok(false) => failures.push(format!("seed {number} is refused: {:?}", String::from_utf8_lossy(bytes))),
            Err(reason) => failures.push(format!("seed {number} {reason}")),
        }
    }
    let mut random = SmallRng::seed_from_u64(seed);
    failures.extend((0..target.mutations).find_map(|_| run(target, &mutate(&seeds, &mut random)).err()));
    failures
}

#[test]
fn seeds_are_accepted_and_no_mutation_panics() {
    let seed = std::env::var("LEASEWARD_SEED").ok().map_or(4_711, |text| text.parse().expect("a number"));
    let mut report = Vec::new();
    for target in TARGETS {
        let began = Instant::now();
        report.extend(failures(target, seed).iter().map(|reason| format!("{}: {reason}", target.name)));
        println!("{}: {} mutations in {:.1?}", target.name, target.mutations, began.elapsed());
    }
    assert!(report.is_empty(), "with LEASEWARD_SEED={seed}:\n{}", report.join("\n"));
}

#[test]
fn every_api_body_has_valid_seeds() {
    for body in BODIES {
        for text in body.like {
            assert!((body.parses)(text.as_bytes()), "invalid seed for {}: {text}", body.name);
        }
    }
    let document = leaseward_http::document();
    let paths = document["paths"].as_object().expect("paths");
    let operations = paths.values().flat_map(|item| item.as_object().expect("operations").values());
    let mut named = BTreeSet::new();
    for operation in operations {
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        // An optional body is `null` or the type.
        let choices = schema["oneOf"].as_array().into_iter().flatten().chain([schema]);
        let references = choices.filter_map(|choice| choice["$ref"].as_str());
        named.extend(references.filter_map(|reference| reference.rsplit('/').next()));
    }
    let covered: BTreeSet<&str> = BODIES.iter().map(|body| body.name).collect();
    assert_eq!(covered, named, "the bodies here, and those that the API's document names");
}

#[test]
fn earlier_findings_stay_fixed() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let (mut count, mut failed) = (0, Vec::new());
    for target in TARGETS {
        let files = fs::read_dir(corpus.join(target.name)).into_iter().flatten().flatten();
        for file in files {
            let bytes = fs::read(file.path()).expect("readable");
            failed.extend(run(target, &bytes).is_err().then(|| file.path()));
            count += 1;
        }
    }
    assert!(count > 0, "the corpus is empty");
    assert!(failed.is_empty(), "these inputs cause a panic: {failed:#?}");
}
