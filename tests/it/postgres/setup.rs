//! Setting up a cluster with a database.
