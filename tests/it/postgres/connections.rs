//! URL forms, TLS and passwords.
