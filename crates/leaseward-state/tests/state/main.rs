//! Tests of the state machine through its public interface.

mod script;
mod walk_commands;

mod herd;
mod invariants;
mod machine_return;
mod opening;
mod programs;
mod removed_set;
mod render_inputs;
mod restore;
mod safe_defaults;
mod scripts;
mod stored_replies;
mod walk;
