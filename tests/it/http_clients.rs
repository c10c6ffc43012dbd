//! Tests the HTTP API with outside clients.
