//! Tests of the state machine through its public interface.

mod driver;
mod script;
mod walk_commands;

mod callers;
mod hosts;
mod invariants;
mod key_tokens;
mod keys;
mod machine_return;
mod mass_expiry;
mod notifications;
mod opening;
mod programs;
mod removed_set;
mod render_inputs;
mod restore;
mod restore_wait;
mod safe_defaults;
mod scripts;
mod set_defaults;
mod set_directories;
mod shares;
mod stored_replies;
mod template_inputs;
mod timer_specs;
mod walk;
