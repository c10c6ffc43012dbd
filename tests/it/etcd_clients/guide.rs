//! Follows "Coming from etcd" on three voters with TLS. Only addresses, paths and `systemctl` differ from the text.

use std::fs;

use leaseward_tests::free_port;
use leaseward_tests::site::Site;

use super::{clients_path, lists_members};

const TEXT: &str = include_str!("../../../docs/how-to/from-etcd.md");

pub(super) const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

pub(super) struct Guide {
    pub(super) site: Site,
    addresses: [String; 3],
    text: String,
}

impl Guide {
    pub(super) async fn turn_on_the_api() -> Self {
        let mut site = Site::new();
        site.init("").await;
        site.join("n2", "voter").await;
        site.join("n3", "voter").await;
        site.until_three_vote("n1").await;
        let addresses = VOTERS.map(|_| format!("127.0.0.1:{}", free_port()));
        let mut guide = Self { site, addresses: addresses.clone(), text: TEXT.to_owned() };
        for (host, address) in (11..).zip(&addresses) {
            guide.substitute(&format!("10.0.0.{host}:2379"), address);
        }
        for (voter, address) in VOTERS.into_iter().zip(&addresses) {
            let path = guide.site.path(&format!("{voter}.toml"));
            let section = guide.block("[etcd]").replace(&addresses[0], address);
            fs::write(&path, fs::read_to_string(&path).expect("the settings") + "\n" + &section).expect("written");
            guide.site.stop(voter);
            guide.site.start(voter);
            // `systemctl restart` returns once the node is ready.
            guide.site.until_three_vote(voter).await;
            guide.follow("wait cluster=healthy");
        }
        guide.follow("cert ca");
        guide.site.works("leaseward token create observer --role operator --to observer.token");
        guide.site.until(&format!("{}; {}", guide.login("observer"), lists_members(VOTERS.len()))).await;
        guide
    }

    pub(super) fn substitute(&mut self, example: &str, actual: &str) {
        self.text = self.text.replace(example, actual);
    }

    /// Returns the code block that contains `marker`.
    pub(super) fn block(&self, marker: &str) -> String {
        let block = self.text.split("```").skip(1).step_by(2).find(|block| block.contains(marker)).expect(marker);
        assert!(!block.contains("10.0.0.") && !block.contains("/etc/"), "an example was not substituted: {block}");
        block.replace("\n   ", "\n").split_once('\n').expect("a language").1.to_owned()
    }

    /// Returns the commands of a block. The caller starts and stops the services.
    pub(super) fn script(&self, marker: &str) -> String {
        let block = self.block(marker);
        let commands = block.lines().filter_map(|line| line.strip_prefix("$ "));
        let commands: Vec<_> = commands.filter(|command| !command.starts_with("systemctl")).collect();
        format!("{}\n{}", find_clients(), commands.join("\n"))
    }

    /// Runs the commands of a block, and returns their output.
    pub(super) fn follow(&self, marker: &str) -> String {
        self.site.works(&self.script(marker))
    }

    /// Returns a script that sets etcdctl's variables for the token in `NAME.token`.
    pub(super) fn login(&self, name: &str) -> String {
        format!(
            "{}; export ETCDCTL_ENDPOINTS=https://{} ETCDCTL_CACERT=ca.pem ETCDCTL_USER={name}:$(cat {name}.token) \
             ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s",
            find_clients(),
            self.addresses.join(",https://"),
        )
    }
}

/// Returns a script that puts the clients on the `PATH`, after the binary under test.
fn find_clients() -> String {
    format!("PATH=$(dirname \"$(command -v leaseward)\"):'{}'", clients_path())
}
