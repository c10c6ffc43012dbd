//! Labels, anti-affinity and start slots.
