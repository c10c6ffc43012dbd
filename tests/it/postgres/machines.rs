//! Two machines that lose power, each other or the database.
