//! Leaving files out of a publish, and what patterns mean.
