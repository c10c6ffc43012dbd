//! Taking over a directory that exists, and targets that are mounted.
