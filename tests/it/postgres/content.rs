//! Config content in the database.
