//! The shipped examples, against the real programs.
