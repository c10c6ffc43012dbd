//! Deploys the example `service` as three processes, with the certificates of the embedding guide.

use std::fs::{self, File};

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::{eventually, free_port, signal};
use rustix::process::Signal;
use tokio::process::{Child, Command};

use super::examples::example;
use super::with_timeout;

struct Service {
    site: Site,
    /// The peer, web and API address of each instance.
    addresses: [[String; 3]; 3],
}

impl Service {
    fn command(&self, i: usize) -> Command {
        let log =
            || File::options().create(true).append(true).open(self.site.path(&format!("log/{i}"))).expect("a log");
        let mut command = example("service");
        command.current_dir(self.site.path("")).stdout(log()).stderr(log());
        command.envs(["APP_LISTEN", "APP_WEB", "APP_API"].into_iter().zip(&self.addresses[i]));
        command.env("APP_PEERS", self.addresses.each_ref().map(|it| it[0].as_str()).join(","));
        command.env("APP_NAME", format!("app-{i}")).env("APP_TLS", format!("tls/app-{i}"));
        command
    }

    fn start(&self, i: usize) -> Child {
        self.command(i).spawn().expect("the example is built")
    }

    async fn until_ready(&self, i: usize, max: u32) {
        let web = &self.addresses[i][1];
        self.site.until(&format!("curl -sSf {web}/ready; curl -sSf {web}/max | grep -x {max}")).await;
    }

    fn cli(&self, arguments: &str) -> String {
        format!("leaseward --addr {} --ca-file ca.pem {arguments}", self.addresses[0][2])
    }

    /// Returns how many terms of the singleton have begun and not ended.
    fn dispatchers(&self) -> usize {
        let logs = self.site.works("cat log/*");
        logs.matches("dispatching under").count() - logs.matches("standing down:").count()
    }
}

async fn stop(instance: &mut Child) {
    signal(instance.id().expect("it runs"), Signal::TERM);
    assert!(with_timeout(instance.wait()).await.expect("it exits").success());
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn service_survives_a_bad_config_a_deploy_with_empty_volumes_and_a_restore() {
        let addresses = [[(); 3]; 3].map(|ports| ports.map(|()| format!("127.0.0.1:{}", free_port())));
        let service = Service { site: Site::new(), addresses };
        let site = &service.site;
        if site.run("command -v openssl; command -v curl").is_err() {
            return left_out!("needs openssl and curl");
        }
        let guide = include_str!("../../../docs/how-to/embed.md");
        site.works(guide.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0);
        assert!(!with_timeout(service.command(0).env("APP_TLS", "tls/app-1").status()).await.unwrap().success());
        site.works("grep 'its certificate is that of app-1' log/0");
        let mut instances = [0, 1, 2].map(|i| service.start(i));
        for i in 0..3 {
            service.until_ready(i, 10).await;
        }
        site.works(&service.cli("timer run invoices; grep 'sending invoices@' log/*"));

        site.works(&service.cli("config put app limits.toml --text 'max = 20'"));
        service.until_ready(2, 20).await;
        site.works(&service.cli("config put app limits.toml --text 'max = true'"));
        for (i, instance) in instances.iter_mut().enumerate() {
            stop(instance).await;
            fs::remove_dir_all(site.path(&format!("data/app-{i}"))).unwrap();
            *instance = service.start(i);
            service.until_ready(i, 20).await;
        }
        site.until(&service.cli("status 2>&1 | grep 'config app v3 was rejected by program app-'")).await;
        eventually("one instance dispatches", async || service.dispatchers() == 1).await;

        site.works(&service.cli("backup create monday.lwb"));
        let restore =
            async || with_timeout(service.command(0).args(["restore", "monday.lwb"]).status()).await.unwrap().success();
        stop(&mut instances[0]).await;
        assert!(!restore().await, "the others still run");
        for instance in &mut instances[1..] {
            instance.kill().await.unwrap();
        }
        site.works("rm -r data log/*");
        assert!(restore().await);
        let _instances = [0, 1, 2].map(|i| service.start(i));
        service.until_ready(0, 20).await;
        site.until("grep resume_leases log/0").await;
        assert_eq!(service.dispatchers(), 0);
        site.works(&service.cli("lease resume"));
        eventually("one instance dispatches", async || service.dispatchers() == 1).await;
    }
}
