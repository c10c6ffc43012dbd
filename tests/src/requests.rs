//! API requests, CLI calls and wait helpers for a test cluster.
//!
//! Only interfaces that are available to users are used.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Hello, Outcome, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_state::{Request, RequestKey};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Lab, WAIT_MAX, Wait};

impl Lab {
    /// Returns a client of one voter.
    #[must_use]
    pub fn client_of(&self, voter: usize) -> Client {
        Client::new(vec![self.peer(voter).to_string()], Transport::PlainLoopback)
    }

    /// Commits a command as a follower of the baseline release forwards it: without validation.
    ///
    /// # Panics
    /// If it is not committed.
    pub async fn commit_unvalidated(&self, command: leaseward_state::Command) {
        let hello =
            Hello { protocol: PROTOCOL, cluster: None, node: Some(999), instance: 1, purpose: Purpose::Control };
        let key = RequestKey { client: leaseward_raft::runtime::random::unique(), sequence: 1 };
        let request = RpcRequest::Propose(Request { key: Some(key), named: false, command });
        self.until_some("the leader commits it", async |lab| {
            let leader = lab.peer(lab.leader().await).to_string();
            let response =
                Connection::open(Transport::PlainLoopback, &leader, &hello).await.ok()?.call(&request, WAIT_MAX).await;
            matches!(response, Ok(RpcResponse::Proposed(Outcome::Committed { .. }))).then_some(())
        })
        .await;
    }

    /// Returns a client of the framed protocol.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(self.peers.iter().map(ToString::to_string).collect(), Transport::PlainLoopback)
    }

    /// Calls the API of the first voter that responds. Returns the HTTP status and the body.
    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Option<(u16, Value)> {
        for address in &self.apis {
            let mut request =
                self.http.request(method.clone(), format!("http://{address}{path}")).timeout(Duration::from_secs(12));
            if let Some(body) = body {
                request = request.json(body);
            }
            let Ok(response) = request.send().await else { continue };
            let status = response.status().as_u16();
            let body = response.json().await.unwrap_or(Value::Null);
            if status != 503 {
                return Some((status, body));
            }
        }
        None
    }

    /// Returns an object of the API.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let (status, body) = self.call(Method::GET, path, None).await?;
        if status == 200 { serde_json::from_value(body).ok() } else { None }
    }

    /// Returns an object as one voter shows it, without trying the others.
    pub async fn get_at(&self, voter: usize, path: &str) -> Option<Value> {
        let url = format!("http://{}{path}", self.apis[voter]);
        let response = self.http.get(url).timeout(Duration::from_secs(12)).send().await.ok()?;
        if response.status().as_u16() == 200 { response.json().await.ok() } else { None }
    }

    /// Returns all items of a list of one voter, page after page.
    pub async fn list_at(&self, voter: usize, path: &str) -> Option<Vec<Value>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut items = Vec::new();
        let mut page = String::new();
        loop {
            let mut list = self.get_at(voter, &format!("{path}{separator}limit=1000{page}")).await?;
            items.append(list["items"].as_array_mut()?);
            match list["next_page"].as_str() {
                Some(next) => page = format!("&page={next}"),
                None => return Some(items),
            }
        }
    }

    /// Returns the cluster's status.
    pub async fn status(&self) -> Option<Value> {
        self.get("/v1/cluster").await
    }

    /// Returns the voter that leads.
    pub async fn leader(&self) -> usize {
        let name = self.until_some("there is a leader", async |lab| {
            let status = lab.status().await?;
            status["leader"].as_str().map(str::to_owned)
        });
        let name = name.await;
        self.voters.iter().position(|voter| voter.name == name).expect("the leader is one of ours")
    }

    /// Runs the command line against this lab.
    #[must_use]
    pub fn cli(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the binary starts")
    }

    /// Runs the CLI without prompts. Returns its exit code, standard output and standard error.
    ///
    /// # Panics
    /// If the binary does not start.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> (Option<i32>, String, String) {
        let output = self.cli(&[args, &["--yes"]].concat());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    /// Runs the CLI, which must succeed. Returns its output.
    ///
    /// # Panics
    /// If it does not.
    pub fn works(&self, args: &[&str]) -> String {
        let (code, stdout, stderr) = self.run(args);
        assert_eq!(code, Some(0), "{args:?}: {stderr}");
        stdout
    }

    /// Returns a command of the command line against this lab, not started yet.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.shell()(arguments)
    }

    /// Returns what makes such commands, without the lab.
    pub fn shell(&self) -> impl Fn(&[&str]) -> Command + Send + use<> {
        let addresses = self.apis.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let (binary, cache) = (self.binary.clone(), self.dir().join("cache"));
        move |arguments| {
            let mut command = Command::new(&binary);
            // The publisher's scan cache belongs to this lab.
            command.env("LEASEWARD_ADDR", &addresses).env("XDG_CACHE_HOME", &cache).env("XDG_CONFIG_HOME", &cache);
            command.env("LEASEWARD_STABLE_FOR", "0s").args(arguments).stdin(Stdio::null());
            command
        }
    }

    /// Waits until `poll` returns `expected`.
    ///
    /// # Panics
    /// If it does not within [`WAIT_MAX`].
    pub async fn until<T: PartialEq + std::fmt::Debug>(
        &self,
        description: &str,
        poll: impl AsyncFn(&Self) -> Option<T>,
        expected: T,
    ) {
        self.until_some(description, async |lab| poll(lab).await.filter(|found| *found == expected)).await;
    }

    /// Waits until `poll` returns something.
    ///
    /// # Panics
    /// If it does not within [`WAIT_MAX`].
    pub async fn until_some<T>(&self, description: &str, poll: impl AsyncFn(&Self) -> Option<T>) -> T {
        let mut wait = Wait::start();
        loop {
            if let Some(found) = poll(self).await {
                return found;
            }
            if !wait.again().await {
                self.print_logs();
                panic!("timed out waiting until {description}");
            }
        }
    }
}
