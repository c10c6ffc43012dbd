//! Tests metrics, alert rules and the dashboard against a running cluster.
