//! `cargo xtask size`: fails when the generated code has grown by a tenth, so that growth is a decision.
//!
//! It measures the unoptimised binary, which keeps every copy of a generic function. Build times follow that size.

use std::process::Command;

use crate::package;

/// The accepted size of the binary's code on x86-64, in bytes. Read "Keep the build small" in CONTRIBUTING.md before
/// you raise it.
const ACCEPTED_BYTES: u64 = 99_500_000;

/// Builds the binary, and compares its code with the accepted size.
pub(crate) fn check() -> Result<(), String> {
    if !cfg!(target_arch = "x86_64") {
        println!("left out: the size of the code is recorded only for x86-64");
        return Ok(());
    }
    let listed = Command::new("size").arg("-A").arg(package::build("debug", None)?).output();
    let listed = listed.map_err(|error| format!("cannot run `size`: {error}; install binutils"))?;
    let bytes = code_bytes(&String::from_utf8_lossy(&listed.stdout)).ok_or("`size` found no code in the binary")?;
    println!("the binary has {bytes} bytes of code, {}% of the accepted size", bytes * 100 / ACCEPTED_BYTES);
    compare(bytes, ACCEPTED_BYTES)
}

fn code_bytes(sections: &str) -> Option<u64> {
    sections.lines().find_map(|line| line.strip_prefix(".text ")?.split_whitespace().next()?.parse().ok())
}

/// A saving must be recorded too, or it would hide later growth.
fn compare(bytes: u64, accepted: u64) -> Result<(), String> {
    let record = format!("set ACCEPTED_BYTES in xtask/src/size.rs to {bytes}");
    if bytes.abs_diff(accepted) < accepted / 10 {
        Ok(())
    } else if bytes > accepted {
        Err(format!("the code has grown by a tenth or more: find the cause with `cargo llvm-lines`, or {record}"))
    } else {
        Err(format!("the code has shrunk by a tenth or more: {record}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_by_a_tenth_fails() {
        assert_eq!([900, 901, 1099, 1100].map(|bytes| compare(bytes, 1000).is_ok()), [false, true, true, false]);
    }

    #[test]
    fn only_the_code_section_counts() {
        assert_eq!(code_bytes("section size addr\n.rodata  7  1\n.text    42  8\nTotal 49\n"), Some(42));
        assert_eq!(code_bytes(""), None);
    }
}
