//! Runs the sample hooks through failures that are hard to cause in the programs that they call, using fakes.
//!
//! `tests/it/recipes/hooks.rs` and `tests/vm/nfs` run them against the real programs.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Puts a fake program on the path. Each writes down how it was called.
    fn fake(&self, name: &str, script: &str) -> &Self {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let (calls, state) = (self.path("calls"), self.path("state"));
        let (calls, state) = (calls.display(), state.display());
        let program = name.rsplit('/').next().unwrap();
        let text = format!("#!/bin/sh\nstate={state}\necho {program} \"$@\" >> {calls}\n{script}\n");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        self
    }

    /// Runs a sample; returns its code and what it called.
    fn run(&self, sample: &str, arguments: &[&str], variables: &[(&str, &str)]) -> (i32, Vec<String>) {
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/hooks").join(sample);
        let _ = std::fs::remove_file(self.path("calls"));
        let path = format!("{}:/usr/bin:/bin", self.path("bin").display());
        let mut command = Command::new("sh");
        command.arg(sample).args(arguments).env_clear().env("PATH", path);
        command
            .env("LEASEWARD_SERVER", "pay-1")
            .env("LEASEWARD_MOUNTS", "/srv/pay /srv/other")
            .envs(variables.to_vec());
        let code = command.output().unwrap().status.code().unwrap();
        let calls = std::fs::read_to_string(self.path("calls")).unwrap_or_default();
        (code, calls.lines().map(str::to_owned).collect())
    }
}

#[test]
fn nfs_mounts_the_first_responding_server_and_never_forces_an_unmount() {
    let fixture = Fixture::new();
    let table = fixture.path("table");
    let at = fixture.path("at");
    let variables = [("NFS_MOUNT_TABLE", table.to_str().unwrap()), ("LEASEWARD_MOUNTS", at.to_str().unwrap())];
    let run = |step: &str| fixture.run("nfs-mount", &["/export/pay", "nfs1", "nfs2", step], &variables);
    let set_mounted = |source: &str| std::fs::write(&table, format!("{source} {} nfs rw 0 0\n", at.display())).unwrap();
    std::fs::write(&table, "").unwrap();
    fixture.fake("bin/mount", "case $5 in nfs2:*) exit 0 ;; esac; exit 32").fake("bin/umount", "exit 16");
    let (code, calls) = run("mount");
    assert_eq!((code, calls.len()), (0, 2));
    assert!(calls[1].starts_with("mount -t nfs -o vers=4.2,hard,timeo=50,retry=0 nfs2:/export/pay "), "{calls:?}");
    assert_eq!(run("unmount").0, 0);
    set_mounted("nfs2:/export/pay");
    assert_eq!((run("mount"), run("unmount").0), ((0, vec![]), 5));
    fixture.fake("bin/umount", "");
    let (code, calls) = run("unmount");
    assert_eq!((code, calls), (0, vec![format!("umount {}", at.display())]));
    set_mounted("tmpfs");
    assert_eq!(run("mount").0, 2);
    std::fs::write(&table, "").unwrap();
    fixture.fake("bin/mount", "exit 32");
    assert_eq!(run("mount").0, 1);
}

#[test]
fn ocf_agent_is_started_monitored_and_stopped() {
    let fixture = Fixture::new();
    let root = fixture.path("ocf");
    fixture.fake(
        "ocf/resource.d/test/Fake",
        "[ \"$OCF_RESKEY_size\" = '1 GiB' ] && [ \"$OCF_RESOURCE_INSTANCE\" = pay-1 ] || exit 6
         case $1 in
             start) touch $state ;;
             stop) [ -e $state ] || exit 7; rm $state ;;
             monitor) [ -e $state ] || exit 7 ;;
             validate-all) exit 5 ;;
         esac",
    );
    let run = |agent: &str, step: &str, size: &str| {
        let (code, calls) = fixture.run("ocf", &[agent, size, step], &[("OCF_ROOT", root.to_str().unwrap())]);
        (code, calls.iter().filter_map(|call| call.strip_prefix("Fake ")).collect::<Vec<_>>().join(" "))
    };
    let (good, outcome) = ("size=1 GiB", |code, calls: &str| (code, calls.to_owned()));
    assert_eq!(run("test:Fake", "post_start", good), outcome(1, "monitor"));
    assert_eq!(run("test:Fake", "pre_start", good), outcome(0, "monitor start"));
    assert_eq!(run("test:Fake", "pre_start", good), outcome(0, "monitor"), "started twice");
    assert_eq!(run("test:Fake", "post_start", good), outcome(0, "monitor"));
    assert_eq!(run("test:Fake", "post_stop", good), outcome(0, "stop"));
    assert_eq!(run("test:Fake", "post_stop", good), outcome(0, "stop"));
    assert_eq!(run("test:Fake", "prepare", good), outcome(2, "validate-all"));
    assert_eq!(run("test:Fake", "pre_start", "size=2"), outcome(3, "monitor start"));
    assert_eq!(run("test:None", "pre_start", good).0, 2);
}

#[test]
fn ocf_accepts_a_degraded_resource_and_a_missing_validation() {
    let fixture = Fixture::new();
    let root = fixture.path("ocf");
    for (code, step, expected) in
        [(190, "pre_start", 0), (190, "post_start", 0), (190, "post_stop", 1), (3, "prepare", 0), (3, "post_stop", 2)]
    {
        fixture.fake("ocf/resource.d/test/Fake", &format!("exit {code}"));
        let (actual, calls) = fixture.run("ocf", &["test:Fake", step], &[("OCF_ROOT", root.to_str().unwrap())]);
        assert_eq!((actual, calls.len()), (expected, 1), "{code} in {step}");
    }
}

#[test]
fn ocf_agent_receives_its_timeout() {
    let fixture = Fixture::new();
    let root = fixture.path("ocf");
    fixture.fake("ocf/resource.d/test/Fake", "echo $OCF_RESKEY_CRM_meta_timeout >$state");
    for (parameter, step, expected) in
        [("a=b", "post_stop", "30000"), ("a=b", "address_del", "5000"), ("CRM_meta_timeout=9000", "mount", "9000")]
    {
        fixture.run("ocf", &["test:Fake", parameter, step], &[("OCF_ROOT", root.to_str().unwrap())]);
        assert_eq!(std::fs::read_to_string(fixture.path("state")).unwrap().trim(), expected);
    }
}

#[test]
fn nfs_unmount_fails_unless_the_mount_table_shows_the_export_gone() {
    let fixture = Fixture::new();
    fixture.fake("bin/umount", "exit 32");
    let table = fixture.path("mounts");
    let variables = [("NFS_MOUNT_TABLE", table.to_str().unwrap()), ("LEASEWARD_MOUNTS", "/srv/pay/")];
    let unmount = || fixture.run("nfs-mount", &["/export/pay", "nfs1", "unmount"], &variables).0;
    assert_eq!(unmount(), 1, "the table is unreadable");
    std::fs::write(&table, "nfs1:/export/pay /srv/pay nfs4 rw 0 0\n").unwrap();
    assert_eq!(unmount(), 5, "the mount point has a trailing slash");
}

#[test]
fn control_script_reports_stopped_only_after_a_successful_check() {
    let fixture = Fixture::new();
    fixture.fake("bin/ps", "exit 1");
    let control = |arguments: &[&str]| {
        let mut command = Command::new("sh");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../config/hooks/control")).args(arguments);
        command.env("PATH", format!("{}:/usr/bin:/bin", fixture.path("bin").display()));
        let output = command.env("CONTROL_DIR", fixture.dir.path()).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    assert_eq!(control(&["status", "db"]).unwrap(), "STOPPED\n");
    control(&["start", "db", "sleep", "30"]).unwrap();
    assert_eq!(control(&["status", "db"]).unwrap(), "RUNNING\n");
    control(&["kill", "db"]).unwrap();
    std::fs::write(fixture.path("db.pid"), "").unwrap();
    assert_eq!(control(&["status", "db"]), None);
}
