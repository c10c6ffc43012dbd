//! Tests the safeguards of `config publish`: confirmation, input validation and waiting for members.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use serde_json::json;
use tokio::time::{Duration, Instant};

use crate::fake::{Fake, ok, refusal, set, stderr, version};

/// An API that has version 3 of `app`, with one file, and accepts every publish.
fn accepting_api() -> Fake {
    Fake::start(|_, path| match path.split('?').next().unwrap_or_default() {
        "/v1/configs/app" => ok(&set("app", 3)),
        "/v1/blobs/missing" => ok(&json!({ "digests": [] })),
        "/v1/configs/app/publish" | "/v1/configs/new/publish" => ok(&version("app", 4)),
        "/v1/configs/app/policy" => ok(&json!({})),
        "/v1/configs/app/versions/3" => {
            let old = json!({ "path": "old", "kind": "file", "mode": "644", "size": 1, "digest": "0" });
            ok(&json!({ "version": version("app", 3), "entries": [old] }))
        }
        _ => refusal(404, "LW0404", "it does not exist"),
    })
}

fn publish_count(fake: &Fake) -> usize {
    fake.requests().iter().filter(|request| request.ends_with("/publish")).count()
}

#[test]
fn publishing_an_empty_tree_needs_confirmation() {
    let fake = accepting_api();
    fs::create_dir_all(fake.home.path().join("tree/empty")).expect("made");
    let unconfirmed = fake.run(&["config", "publish", "app", "--from", "tree"]);
    assert_eq!((unconfirmed.status.code(), publish_count(&fake)), (Some(2), 0), "{}", stderr(&unconfirmed));
    assert!(stderr(&unconfirmed).contains("--yes"), "{}", stderr(&unconfirmed));
    // With `--yes`, or for a new set that has no files to lose, the publish succeeds.
    for line in [["app", "--yes"], ["new", "--timeout=60s"]] {
        let done = fake.run(&["config", "publish", line[0], "--from", "tree", line[1]]);
        assert!(done.status.success(), "{}", stderr(&done));
    }
    assert_eq!(publish_count(&fake), 2);
    fs::write(fake.home.path().join("tree/a"), "a").expect("written");
    assert!(fake.run(&["config", "publish", "app", "--from", "tree"]).status.success());
}

#[test]
fn truncated_tar_file_is_not_published() {
    let fake = accepting_api();
    let complete = fake.home.path().join("whole.tar");
    let mut archive = tar::Builder::new(fs::File::create(&complete).expect("made"));
    let mut header = tar::Header::new_gnu();
    header.set_size(2);
    header.set_mode(0o644);
    archive.append_data(&mut header, "a", b"hi".as_slice()).expect("written");
    archive.into_inner().expect("written");
    let bytes = fs::read(&complete).expect("readable");
    fs::write(fake.home.path().join("cut.tar"), &bytes[..1024]).expect("written");
    fs::write(fake.home.path().join("none.tar"), "").expect("written");
    for tar in ["cut.tar", "none.tar"] {
        let refused = fake.run(&["config", "publish", "app", "--tar", tar, "--yes"]);
        assert_eq!((refused.status.code(), publish_count(&fake)), (Some(1), 0), "{}", stderr(&refused));
        assert!(stderr(&refused).contains("error LW0804"), "{}", stderr(&refused));
    }
    let done = fake.run(&["config", "publish", "app", "--tar", "whole.tar"]);
    assert!(done.status.success(), "{}", stderr(&done));
}

#[test]
fn additional_set_is_never_silently_skipped() {
    let fake = accepting_api();
    for dir in ["tree", "other"] {
        fs::create_dir(fake.home.path().join(dir)).expect("made");
        fs::write(fake.home.path().join(dir).join("a"), dir).expect("written");
    }
    for extra_args in [
        ["--tar", "whole.tar", "--also", "new=other"],
        ["--from-member", "m1", "--also", "new=other"],
        ["--from", "tree", "--also", "app=other"],
    ] {
        let refused = fake.run(&[&["config", "publish", "app"], extra_args.as_slice()].concat());
        assert_eq!(refused.status.code(), Some(2), "{extra_args:?}: {}", stderr(&refused));
    }
    let twice =
        fake.run(&["config", "publish", "app", "--from", "tree", "--also", "new=other", "--also", "new@1=tree"]);
    assert_eq!(twice.status.code(), Some(2), "{}", stderr(&twice));
    assert_eq!(fake.requests(), [""; 0]);
}

/// Runs a command on its own terminal, and types `input`.
fn run_on_terminal(fake: &Fake, line: &str, input: &str) -> String {
    let base_command = fake.command(&[]);
    let mut script = Command::new("script");
    script.args(["-qec", &format!("{} {line}", base_command.get_program().display()), "/dev/null"]).env_clear();
    script.envs(base_command.get_envs().filter_map(|(name, value)| Some((name, value?)))).current_dir(fake.home.path());
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("util-linux has it");
    child.stdin.take().expect("piped").write_all(format!("{input}\n").as_bytes()).expect("typed");
    String::from_utf8_lossy(&child.wait_with_output().expect("it ends").stdout).into_owned()
}

#[test]
fn publish_at_a_terminal_shows_the_changes_and_prompts() {
    if !leaseward_test_support::has_program("script") {
        return;
    }
    let fake = accepting_api();
    fs::create_dir_all(fake.home.path().join("tree")).expect("made");
    fs::write(fake.home.path().join("tree/a"), "a").expect("written");
    let transcript = run_on_terminal(&fake, "config publish app --from tree", "n");
    assert!(
        transcript.contains("A a") && transcript.contains("D old") && transcript.contains("Continue? [y/N]"),
        "{transcript}"
    );
    assert_eq!(publish_count(&fake), 0, "{transcript}");
    run_on_terminal(&fake, "config publish app --from tree", "y");
    assert_eq!(publish_count(&fake), 1);
    run_on_terminal(&fake, "config publish app --from tree --yes", "");
    assert_eq!(publish_count(&fake), 2, "--yes skips the prompt");
}

#[test]
fn wait_allows_for_a_slow_disk_but_not_a_stalled_fetch() {
    const TOTAL: u64 = 500 << 20;
    // Each member finishes after the timeout, and before the 50 s that its disk may take.
    for (done, delay_secs, code) in [(TOTAL, 6, 0), (TOTAL / 2, 40, 7)] {
        let first_poll = OnceLock::new();
        let fake = Fake::start(move |_, path| match path.split('?').next().unwrap_or_default() {
            "/v1/configs/app/changes" => ok(&version("app", 4)),
            "/v1/configs/app" => ok(&set("app", 4)),
            "/v1/configs/app/members" => {
                let mut member = json!({ "machine": "m1", "connected": true, "applied": 3, "phase": "fetching",
                                         "version": 4, "done": done, "total": TOTAL, "at": null });
                if first_poll.get_or_init(Instant::now).elapsed() > Duration::from_secs(delay_secs) {
                    member["applied"] = json!(4);
                }
                ok(&json!({ "revision": "9", "version": 4, "items": [member], "next_page": null }))
            }
            "/v1/cluster" | "/v1/events" => ok(&json!({ "revision": "9", "compacted": "0", "items": [] })),
            _ => refusal(404, "LW0404", "it does not exist"),
        });
        let mut put = fake.command(&["config", "put", "app", "a", "--text", "x", "--timeout", "5s"]);
        let ended = put.env_remove("LEASEWARD_NO_WAIT").output().expect("it starts");
        assert_eq!(ended.status.code(), Some(code), "{}", stderr(&ended));
    }
}
