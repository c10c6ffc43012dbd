//! Tests that text from users cannot forge or garble any output.
