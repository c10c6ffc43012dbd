//! Makes the property tests repeatable.

use proptest::prelude::ProptestConfig;
use proptest::test_runner::RngSeed;

/// Returns the settings of a property test. Its cases depend only on `LEASEWARD_SEED`, which is 0 by default.
pub(crate) fn config() -> ProptestConfig {
    let seed = std::env::var("LEASEWARD_SEED").map_or(0, |text| text.parse().expect("LEASEWARD_SEED is a number"));
    // A file of saved failures would change the cases of later runs.
    ProptestConfig { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..ProptestConfig::default() }
}
