//! Modules whose servers keep every processor busy. Their tests run one at a time (`.config/nextest.toml`).

mod attacks;
