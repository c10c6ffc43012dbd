//! Test support for resources: mount points, recording hooks and the mount table.

use std::path::{Path, PathBuf};
use std::process::Command;

use leaseward_state::server::{Hook, HookStep, Mount, ServerSpec};
use leaseward_test_support::system_command;

use super::WAIT_MAX_MS;

/// A file system of this test's own, so that the machine's are not touched. Dropping it removes it with all its mounts.
pub(crate) struct ScratchFs(PathBuf);

impl ScratchFs {
    pub(crate) fn new(fixture: &Path) -> Self {
        let path = fixture.join("ground");
        std::fs::create_dir(&path).unwrap();
        run("mount", &["-t", "tmpfs", "ground", path.to_str().unwrap()]);
        run("mount", &["--make-private", path.to_str().unwrap()]);
        Self(path)
    }

    pub(crate) fn at(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }
}

impl Drop for ScratchFs {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["-R", "-l"]).arg(&self.0).output();
    }
}

pub(crate) fn run(program: &str, arguments: &[&str]) -> String {
    let output = system_command(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns what is mounted at a place, in order.
pub(crate) fn mounted(at: &str) -> Vec<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let at_point = table.lines().filter(|line| line.split(' ').nth(4) == Some(at));
    at_point.map(|line| line.split(" - ").nth(1).unwrap().to_owned()).collect()
}

pub(crate) fn tmpfs(device: &str, at: &str) -> Mount {
    Mount { device: device.into(), at: at.into(), fs_type: "tmpfs".into(), options: vec!["size=1m".into()] }
}

/// A shell script; `$1` is the step.
pub(crate) fn hook(script: &str, timeout_ms: u64) -> Hook {
    Hook::new(["sh", "-c", script, "hook"].map(str::to_owned).to_vec(), timeout_ms)
}

/// Adds a script at each of these steps.
pub(crate) fn add_hooks(spec: &mut ServerSpec, steps: &[HookStep], script: &str) {
    for step in steps {
        spec.hooks.insert(*step, hook(script, WAIT_MAX_MS));
    }
}

pub(crate) fn lines(path: &Path) -> Vec<String> {
    std::fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}
