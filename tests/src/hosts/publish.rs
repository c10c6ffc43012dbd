//! Publishes content that cannot be compressed, for tests of slow links.

use std::fs;
use std::process::{Child, Stdio};

use rand::Rng as _;

use super::Hosts;

impl Hosts {
    /// Starts to publish so many random bytes through a host. The child's standard error is a pipe.
    ///
    /// # Panics
    /// If the file cannot be written.
    #[must_use]
    pub fn publish_random(&self, host: usize, bytes: usize) -> Child {
        let (dir, mut content) = (self.dir().join("random"), vec![0; bytes]);
        rand::rng().fill_bytes(&mut content);
        fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("file"), content)).expect("the file is written");
        let mut publish = self.cli_command(&["config", "publish", "random", "--yes", "--from"]);
        publish.arg(dir).env("LEASEWARD_ADDR", self.all_apis()[host].to_string());
        publish.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the binary starts")
    }
}
