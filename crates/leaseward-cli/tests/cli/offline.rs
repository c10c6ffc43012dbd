//! The command line without a cluster: help, settings, errors, exit codes.

use std::process::{Command, Output};

fn leaseward(arguments: &[&str]) -> Output {
    let home = tempfile::tempdir().expect("a directory");
    Command::new(crate::binary::path())
        .args(arguments)
        .env_clear()
        .env("HOME", home.path())
        .output()
        .expect("it starts")
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn every_command_has_help() {
    let help = leaseward(&["--help"]);
    assert!(help.status.success());
    let text = String::from_utf8_lossy(&help.stdout).into_owned();
    for command in [
        "dev", "agent", "doctor", "status", "events", "explain", "wait", "run", "lease", "server", "machine", "node",
        "config",
    ] {
        assert!(text.contains(command), "{command} is not in the help");
        assert!(leaseward(&[command, "--help"]).status.success(), "{command} --help");
    }
    assert!(!text.contains("shim"), "the shim is not for people");
}

#[test]
fn long_help_lists_own_flags_apart_from_global_ones() {
    let flags = |section: &str| -> Vec<String> {
        let lines = section.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
        lines.filter_map(|line| line.split(' ').find(|word| word.starts_with("--"))).map(str::to_owned).collect()
    };
    for (command, expected) in [
        ("run --help", "--lease --ttl --wait --restart --grace --allow-unfenced --help"),
        ("server move --help", "--to --no-rollback --stable-for --help"),
    ] {
        let output = leaseward(&command.split(' ').collect::<Vec<_>>());
        let help = String::from_utf8_lossy(&output.stdout);
        let (own, global) = help.split_once("\nGlobal options:\n").expect("help has a section for global options");
        assert_eq!(flags(own).join(" "), expected, "{help}");
        assert_eq!(
            flags(global).join(" "),
            "--addr --context --token-file --ca-file --output --watch --timeout --consistency --yes --dry-run \
             --no-wait --quiet --verbose --no-color --ascii",
            "{help}"
        );
    }
}

#[test]
fn short_help_omits_global_options_and_top_help_groups_commands() {
    let help = |words: &[&str]| String::from_utf8_lossy(&leaseward(words).stdout).into_owned();
    let short = help(&["server", "move", "-h"]);
    assert!(short.contains("--no-rollback") && short.contains("--output") && !short.contains("--addr"), "{short}");
    let top = help(&["--help"]);
    assert!(top.contains("See what is happening:\n  status       Show") && top.contains("--addr"), "{top}");
}

#[test]
fn released_and_current_names_of_a_kind_give_the_same_schema() {
    for names in [["config", "set"], ["receiver", "notify"]] {
        let [current, released] = names.map(|kind| leaseward(&["validate", "--schema", kind]).stdout);
        assert!(current == released && current != leaseward(&["validate", "--schema", "policy"]).stdout);
    }
}

#[test]
fn unreachable_cluster_exits_with_6_and_a_hint() {
    let output = leaseward(&["--addr", "127.0.0.1:1", "status"]);
    assert_eq!(output.status.code(), Some(6));
    let text = stderr(&output);
    assert!(
        text.contains("error LW0501") && text.contains("do ") && text.contains("leaseward explain LW0501"),
        "{text}"
    );
}

/// An explicit context takes precedence over the environment.
#[test]
fn context_flag_overrides_an_address_in_the_environment() {
    let home = tempfile::tempdir().expect("a directory");
    let stderr_of = |arguments: &[&str]| {
        let mut command = Command::new(crate::binary::path());
        command.args(arguments).env_clear().env("HOME", home.path()).env("LEASEWARD_ADDR", "127.0.0.1:1");
        stderr(&command.output().expect("it starts"))
    };
    assert!(stderr_of(&["status"]).contains("LW0501"));
    for arguments in [["--context", "staging", "status"], ["status", "--context", "staging"]] {
        assert!(stderr_of(&arguments).contains("there is no context `staging`"), "{}", stderr_of(&arguments));
    }
    assert!(
        stderr_of(&["--context", "staging", "--addr", "127.0.0.1:1", "status"]).contains("LW0501"),
        "a flag is as good"
    );
}

#[test]
fn unusable_cluster_settings_are_refused_with_a_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("x.toml");
    for (settings, key) in [
        ("[node]\nlisten = \"0.0.0.0:7420\"\n", "node.advertise"),
        ("[cluster]\njoin = [\"10.0.0.11:7421\"]\n", "tls.plain"),
        ("[cluster]\nreplace = true\n", "cluster.replace"),
    ] {
        std::fs::write(&path, settings).expect("written");
        let output = leaseward(&["agent", "--check", "--config", &path.display().to_string()]);
        assert_eq!(output.status.code(), Some(2), "{settings}");
        assert!(stderr(&output).contains(key), "{settings}: {}", stderr(&output));
    }
}

#[test]
fn an_unknown_flag_or_condition_is_exit_code_2() {
    assert_eq!(leaseward(&["status", "--nonsense"]).status.code(), Some(2));
    assert_eq!(leaseward(&["wait", "nonsense"]).status.code(), Some(2));
    assert_eq!(leaseward(&["-o", "xml", "status"]).status.code(), Some(2));
}

#[test]
fn unknown_setting_is_refused_with_a_suggestion() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("x.toml");
    std::fs::write(&path, "[node]\nlsten = \"127.0.0.1:1\"\n").expect("written");
    let output = leaseward(&["agent", "--check", "--config", &path.display().to_string()]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("did you mean `listen`?"), "{}", stderr(&output));
    std::fs::write(&path, "[node]\nname = \"n1\"\n").expect("written");
    assert!(leaseward(&["agent", "--check", "--config", &path.display().to_string()]).status.success());
}

#[test]
fn contexts_are_persisted() {
    let home = tempfile::tempdir().expect("a directory");
    let run = |arguments: &[&str]| {
        Command::new(crate::binary::path())
            .args(arguments)
            .env_clear()
            .env("HOME", home.path())
            .output()
            .expect("it starts")
    };
    assert!(run(&["context", "add", "prod", "10.0.0.1:7420", "10.0.0.2:7420"]).status.success());
    assert!(run(&["context", "use", "prod"]).status.success());
    let listed = run(&["context", "ls", "-o", "json"]);
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).expect("JSON");
    assert_eq!(listed["items"][0]["name"], "prod");
    assert_eq!(listed["items"][0]["current"], true);
    assert_eq!(run(&["context", "use", "nowhere"]).status.code(), Some(3));
}

#[test]
fn completions_and_man_pages_are_generated() {
    let text = |output: &Output| String::from_utf8_lossy(&output.stdout).into_owned();
    for shell in ["bash", "zsh", "fish"] {
        let script = leaseward(&["completion", shell]);
        assert!(script.status.success(), "{}", stderr(&script));
        assert!(text(&script).contains("transfer-leader"), "{shell}: {}", text(&script));
    }
    assert_eq!(leaseward(&["completion", "csh"]).status.code(), Some(2));
    let page = text(&leaseward(&["man", "server", "move"]));
    assert!(page.contains(".TH leaseward-server-move 1") && page.contains("leaseward server move pay"), "{page}");
    let dir = tempfile::tempdir().expect("a directory");
    assert!(leaseward(&["man", "--dir", &dir.path().display().to_string()]).status.success());
    for page in ["leaseward.1", "leaseward-lease-acquire.1", "leaseward-version.1"] {
        assert!(dir.path().join(page).is_file(), "{page}");
    }
    assert!(!dir.path().join("leaseward-shim.1").exists(), "the shim is not for people");
    assert_eq!(leaseward(&["man", "nonsense"]).status.code(), Some(3));
    assert!(text(&leaseward(&["version"])).starts_with("leaseward "));
}

#[test]
fn unreadable_contexts_file_is_an_error_and_is_not_overwritten() {
    let home = tempfile::tempdir().expect("a directory");
    let file = home.path().join("leaseward/contexts.toml");
    std::fs::create_dir(home.path().join("leaseward")).expect("created");
    std::fs::write(&file, b"# caf\xe9\n").expect("written");
    let mut command = Command::new(crate::binary::path());
    command.args(["context", "add", "a", "127.0.0.1:1"]).env_clear().env("XDG_CONFIG_HOME", home.path());
    let output = command.output().expect("it starts");
    assert!(stderr(&output).contains("LW0100"), "{}", stderr(&output));
    assert_eq!(std::fs::read(file).expect("it exists"), b"# caf\xe9\n");
}
