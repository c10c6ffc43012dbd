//! The test executable, which acts as a shim, an agent, a guard or a victim. It is not packaged.
//!
//! The attacked agent and its victims come from the crate's `attack` module.

mod address;
mod agent;

use std::ffi::OsString;
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let mode = arguments.next().unwrap_or_default();
    let rest: Vec<OsString> = arguments.collect();
    if mode == "shim" {
        return leaseward_machine::shim::main(rest);
    }
    if mode == leaseward_machine::doctor::attack::WORD {
        return leaseward_machine::doctor::attack::main(rest);
    }
    let rest: Vec<String> = rest.into_iter().map(|a| a.into_string().expect("test arguments are UTF-8")).collect();
    let rest: Vec<&str> = rest.iter().map(String::as_str).collect();
    match (mode.to_str().unwrap_or_default(), rest.as_slice()) {
        ("lifecycle", [dir]) => agent::lifecycle(dir),
        ("serve", [dir]) => agent::serve(dir, "20000"),
        ("serve", [dir, ttl_ms]) => agent::serve(dir, ttl_ms),
        ("guard", [dir, ttl_ms]) => agent::guard(dir, ttl_ms),
        ("run", command) => return agent::run_guarded(command),
        ("address", [dir, interfaces @ ..]) => address::serve_commands(dir, interfaces),
        ("echo", [ip, port]) => address::echo(ip, port),
        ("level", []) => println!("{}", leaseward_machine::fence::level(true)),
        other => panic!("unknown lab command {other:?}"),
    }
    ExitCode::SUCCESS
}
