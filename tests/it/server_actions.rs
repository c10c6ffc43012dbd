//! Actions on a running server: exec, reload, kill and suspend.
