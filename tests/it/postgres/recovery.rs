//! `leasing recover` and `leasing convert`.
