//! One binary for all fuzz targets. It runs the one in `LEASEWARD_FUZZ_TARGET`, or else lists them.
#![no_main]

use std::path::Path;
use std::sync::LazyLock;

use leaseward_fuzz::{TARGETS, Target};
use libfuzzer_sys::fuzz_target;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = std::env::var("LEASEWARD_FUZZ_TARGET") else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        std::process::exit(0)
    };
    TARGETS.iter().find(|target| target.name == name).expect("LEASEWARD_FUZZ_TARGET names a target")
});

/// Writes the seeds to the directory in `LEASEWARD_FUZZ_SEEDS`, before libFuzzer reads its corpus.
fn write_seeds(target: &Target) {
    let Some(dir) = std::env::var_os("LEASEWARD_FUZZ_SEEDS") else { return };
    for (number, seed) in (target.seeds)().iter().enumerate() {
        std::fs::write(Path::new(&dir).join(format!("seed-{number}")), seed).expect("the corpus is writable");
    }
}

fuzz_target!(init: write_seeds(&TARGET), |bytes: &[u8]| {
    (TARGET.run)(bytes);
});
