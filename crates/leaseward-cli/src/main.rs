//! The `leaseward` binary.

fn main() -> std::process::ExitCode {
    leaseward_cli::main()
}
