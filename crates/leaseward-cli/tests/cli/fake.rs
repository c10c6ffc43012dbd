//! A fake API server that returns scripted responses and records requests.

#![allow(dead_code, reason = "each test uses its part")]

use std::process::{Command, Output, Stdio};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// The timeout of every wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

/// A status and a body.
pub(crate) type Response = (u16, Vec<u8>);

type Handler = dyn Fn(&str, &str) -> Response + Send + Sync;

/// A fake API, and the environment of the commands that call it.
pub(crate) struct Fake {
    pub(crate) home: TempDir,
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
    _runtime: Runtime,
}

#[derive(Clone)]
struct Shared {
    handler: Arc<Handler>,
    requests: Arc<Mutex<Vec<String>>>,
}

async fn handle_request(State(shared): State<Shared>, method: Method, uri: Uri, _: Bytes) -> (StatusCode, Vec<u8>) {
    shared.requests.lock().expect("no panic").push(format!("{method} {uri}"));
    let (status, body) = (shared.handler)(method.as_str(), &uri.to_string());
    (StatusCode::from_u16(status).expect("a status"), body)
}

impl Fake {
    /// Starts an API whose responses `handler` computes from the method and the path with its query.
    pub(crate) fn start(handler: impl Fn(&str, &str) -> Response + Send + Sync + 'static) -> Self {
        // A response may block its thread, so their number must not depend on the machine.
        let runtime = Builder::new_multi_thread().worker_threads(4).enable_all().build().expect("a runtime");
        let requests = Arc::default();
        let shared = Shared { handler: Arc::new(handler), requests: Arc::clone(&requests) };
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let router = Router::new().fallback(handle_request).with_state(shared);
        runtime.spawn(async move { axum::serve(listener, router).await.expect("it serves") });
        Self { home: tempfile::tempdir().expect("a directory"), address, requests, _runtime: runtime }
    }

    /// Returns a command that calls this API, in a directory of its own.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::binary::path());
        command
            .args(arguments)
            .current_dir(self.home.path())
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/bin:/bin")
            .env("HOME", self.home.path())
            .env("TMPDIR", self.home.path())
            .env("LEASEWARD_ADDR", &self.address)
            // It has no members.
            .env("LEASEWARD_NO_WAIT", "true")
            .stdin(Stdio::null());
        command
    }

    /// Runs a command to its end.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("it starts")
    }

    /// Runs a command that must end by itself.
    pub(crate) fn run_with_timeout(&self, arguments: &[&str]) -> Output {
        let mut command = self.command(arguments);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
        let pid = Pid::from_child(&child);
        let (sender, receiver) = channel();
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        let Ok(output) = receiver.recv_timeout(WAIT_MAX) else {
            kill_process(pid, Signal::KILL).ok();
            panic!("{arguments:?} never ends");
        };
        output.expect("the process exits")
    }

    /// Returns the requests so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no panic").clone()
    }
}

/// A successful response with this body.
pub(crate) fn ok(body: &Value) -> Response {
    (200, body.to_string().into_bytes())
}

/// A refusal.
pub(crate) fn refusal(status: u16, code: &str, detail: &str) -> Response {
    let problem = json!({ "type": "", "code": code, "title": "", "detail": detail, "status": status,
                          "retryable": false, "hint": "" });
    (status, problem.to_string().into_bytes())
}

/// A version of a set.
pub(crate) fn version(set: &str, number: u64) -> Value {
    json!({ "set": set, "version": number, "parent": number.saturating_sub(1), "manifest": "", "files": 1, "bytes": 1,
            "author": "", "message": "", "at": "2026-01-01T00:00:00Z", "revision": "9" })
}

/// A set whose newest version is `head`.
pub(crate) fn set(name: &str, head: u64) -> Value {
    json!({ "name": name, "version": head, "newest": version(name, head), "versions_kept": head, "in_sync": 0,
            "members": 0, "policy": {}, "policy_version": 0, "created": "1", "modified": "9" })
}

/// A lease that is held or delayed.
pub(crate) fn lease(name: &str, state: &str) -> Value {
    json!({ "name": name, "state": state, "token": "7", "meta": {}, "waiting": [], "created": "1", "modified": "9" })
}

/// Returns a command's standard error.
pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
