//! A test server that writes the time and its token to a shared file about once per millisecond.
//!
//! Only an executing process can take a timestamp, so the file shows which instance ran when, regardless of the
//! cluster's state. All hosts share the machine's boot clock.
//!
//! Commands: `stamp FILE [--ignore-term] [--daemon] [--crash-if PATH] [--for MS] [--greet PORT]`, `absent PATH`,
//! `exit CODE`, and `clocks`, which prints the product's clock readings. With `--greet`, it sends its machine and token
//! on every TCP connection, then echoes the input.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use leaseward_raft::runtime::clock::{ClockKind, read};
use leaseward_tests::stamps::{STAMP_START, boot_ns, machine_number};
use tokio::signal::unix::{SignalKind, signal};

/// From one stamp to the next.
const PAUSE: Duration = Duration::from_millis(1);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match *args.as_slice() {
        ["absent", path] => ExitCode::from(u8::from(Path::new(path).exists())),
        ["exit", code] => ExitCode::from(code.parse::<u8>().expect("a code")),
        ["clocks"] => {
            let clocks = [ClockKind::Wall, ClockKind::Boot, ClockKind::Monotonic, ClockKind::Raw]
                .map(|which| read(which).as_nanos());
            println!("{}", clocks.map(|clock| clock.to_string()).join(" "));
            ExitCode::SUCCESS
        }
        ["daemon-start", ref rest @ ..] => {
            // The second of two forks: the daemon's parent is gone, and it leads no session.
            rustix::process::setsid().ok();
            spawn_detached(self_command(&[&["stamp"], rest].concat()));
            ExitCode::SUCCESS
        }
        ["stamp", file, ref options @ ..] => stamp(file, options),
        _ => panic!("not understood: {args:?}"),
    }
}

/// The options of `stamp`.
#[derive(Default)]
struct Options {
    ignore_term: bool,
    daemon: bool,
    crash_if: Option<PathBuf>,
    duration: Option<Duration>,
    instance_start: Option<u64>,
    greet: Option<u16>,
}

impl Options {
    fn read(args: &[&str]) -> Self {
        let mut options = Self::default();
        let mut args = args.iter().copied();
        while let Some(flag) = args.next() {
            let mut value = || args.next().expect("a value");
            match flag {
                "--ignore-term" => options.ignore_term = true,
                "--daemon" => options.daemon = true,
                "--crash-if" => options.crash_if = Some(PathBuf::from(value())),
                "--for" => options.duration = Some(Duration::from_millis(value().parse().expect("milliseconds"))),
                "--greet" => options.greet = Some(value().parse().expect("a port")),
                "--life" => options.instance_start = Some(value().parse().expect("the start time of the instance")),
                _ => panic!("not understood: {flag}"),
            }
        }
        options
    }
}

fn stamp(path: &str, args: &[&str]) -> ExitCode {
    let options = Options::read(args);
    let began = boot_ns();
    let instance_start = options.instance_start.unwrap_or(began);
    let token = std::env::var("LEASEWARD_TOKEN").expect("a server receives its token");
    let machine = std::env::var("LEASEWARD_MACHINE").map_or(0, |name| machine_number(&name));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let _entered = runtime.enter();
    // With a handler installed, SIGTERM no longer ends the process.
    let _listening = options.ignore_term.then(|| signal(SignalKind::terminate()).expect("signals can be listened to"));
    let mut file = open(path);
    if let Some(port) = options.greet {
        let machine = std::env::var("LEASEWARD_MACHINE").expect("a server receives its machine's name");
        greet(port, format!("{machine} {token}\n"));
    }
    if options.daemon {
        let instance_start = instance_start.to_string();
        self_command(&["daemon-start", path, "--ignore-term", "--life", &instance_start]).status().expect("it starts");
    }
    loop {
        let now = boot_ns();
        let line = format!("{STAMP_START}{now} {token} {} {instance_start} {machine}\n", std::process::id());
        // One write of one line to the end: writers do not tear each other's.
        file.write_all(line.as_bytes()).expect("a stamp");
        if options.crash_if.as_deref().is_some_and(Path::exists) {
            return ExitCode::FAILURE;
        }
        if options.duration.is_some_and(|duration| Duration::from_nanos(now - began) >= duration) {
            return ExitCode::SUCCESS;
        }
        if !Path::new(path).exists() {
            // The test has ended without killing this process.
            return ExitCode::SUCCESS;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Serves connections at every address that this machine has or gets.
fn greet(port: u16, greeting: String) {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).expect("the port is free");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let greeting = greeting.clone();
            std::thread::spawn(move || {
                stream.write_all(greeting.as_bytes()).ok();
                let mut buffer = [0; 64];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    stream.write_all(&buffer[..length]).ok();
                }
            });
        }
    });
}

fn self_command(arguments: &[&str]) -> Command {
    let exe = std::env::current_exe().expect("a program knows where it is");
    let mut child = Command::new(exe);
    child.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    child
}

#[expect(clippy::zombie_processes, reason = "a daemon outlives who started it; this process ends at once")]
fn spawn_detached(mut daemon: Command) {
    daemon.spawn().expect("it starts");
}

fn open(path: &str) -> File {
    OpenOptions::new().create(true).append(true).open(path).expect("the stamps can be written")
}
