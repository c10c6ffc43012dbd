//! Servers that are ordered by `after` and placed by `with`.
