//! Tests control script requests against a real shell.

use std::io::Write;
use std::process::{Command, Stdio};

use super::*;

fn run_script(argv: &[&str], environment: &[(&str, &str)], noise: &str) -> ScriptResponse {
    let environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let script = ScriptRequest { argv: argv.to_vec(), environment: &environment }.script("n1").expect("good");
    let mut shell = Command::new("sh").arg("-s").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
    shell.stdin.take().expect("piped").write_all(script.as_bytes()).expect("written");
    let output = shell.wait_with_output().expect("it ends");
    let text = [noise.as_bytes(), &output.stdout].concat();
    for size in [1, 7, text.len()] {
        let mut parser = ResponseParser::new("n1");
        let responses: Vec<_> = text.chunks(size).filter_map(|chunk| parser.feed(chunk).expect("not long")).collect();
        if size == text.len() {
            return responses.first().expect("whole").clone();
        }
        assert!(!responses.is_empty(), "chunks of {size}: {}", parser.noise());
    }
    unreachable!("the last size is the whole");
}

#[test]
fn arguments_and_variables_survive_a_noisy_login() {
    let odd = "it's $HOME `x` \\ \"y\"\n-----LEASEWARD END n2 0-----";
    let response = run_script(
        &["sh", "-c", "printf '%s|%s' \"$1\" \"$ODD\"; cat; exit 3", "sh", odd],
        &[("ODD", odd)],
        "Welcome!\n-----LEASEWARD BEGIN n0-----\nno newline at the end",
    );
    assert_eq!((response.text.as_str(), response.exit), (format!("{odd}|{odd}").as_str(), 3));
    assert_eq!(response.boot_id, leaseward_machine::boot_id().expect("/proc"));
}

#[test]
fn missing_program_is_distinguished_from_no_response() {
    assert_eq!(run_script(&["/nowhere/control", "status", "x"], &[], "").exit, 127);
    assert_eq!(run_script(&[], &[], "").exit, 0);
}

#[test]
fn truncated_script_does_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let trace = dir.path().join("trace");
    let environment = BTreeMap::new();
    let argv = vec!["touch", trace.to_str().expect("text")];
    let script = ScriptRequest { argv, environment: &environment }.script("n1").expect("good");
    for cut in 0..script.len() - 2 {
        // A cut every few bytes is enough.
        if cut % 9 != 0 {
            continue;
        }
        let mut shell =
            Command::new("sh").arg("-s").stdin(Stdio::piped()).stderr(Stdio::null()).spawn().expect("a shell");
        shell.stdin.take().expect("piped").write_all(&script.as_bytes()[..cut]).expect("written");
        shell.wait().expect("it ends");
        assert!(!trace.exists(), "cut at {cut}");
    }
}

#[test]
fn invalid_variable_names_are_refused() {
    for name in ["", "1A", "A-B", "A;reboot", "Ä"] {
        let environment = BTreeMap::from([(name.to_owned(), String::new())]);
        assert!(ScriptRequest { argv: vec![], environment: &environment }.script("n").is_err(), "{name:?}");
    }
}

#[test]
fn endless_response_is_rejected() {
    let mut parser = ResponseParser::new("n1");
    let refused = (0..LOGIN_OUTPUT_BYTES_MAX).find_map(|_| parser.feed(&[b'x'; 1_000]).err()).expect("refused");
    assert!(refused.starts_with("LW0375"), "{refused}");
}

#[test]
fn status_is_parsed_from_the_first_line() {
    let parse = |text: &str, exit| {
        state(&ScriptResponse { boot_id: String::new(), text: text.into(), exit })
            .map_err(|failure| failure.to_string())
    };
    assert_eq!(parse("\nRUNNING:Y:N\nSTOPPED\n", 0), Ok(State::Running));
    assert_eq!(parse("starting\n", 0), Ok(State::Starting));
    assert_eq!(parse("SHUTDOWN", 0), Ok(State::Stopped));
    assert_eq!(parse("FAILED:Y:N", 0), Ok(State::Unhealthy("FAILED:Y:N".into())));
    for (text, exit) in [("", 0), ("STOPPED", 1), ("no such server", 0), ("sh: control: not found", 127)] {
        let unknown = parse(text, exit).expect_err("unknown");
        assert!(unknown.starts_with("LW0374"), "{unknown}");
    }
}
