//! Backend lists that follow a server: the load balancer guide with a real HAProxy, and the reload after a move.

use std::fs;
use std::process::Command;

use leaseward_test_support::left_out;
use leaseward_tests::{Lab, eventually, free_port, is_root};
use serde_json::json;

use crate::config::{lab, replicated_lab};
use crate::config_programs::page;

const GUIDE: &str = include_str!("../../docs/how-to/load-balancer.md");

fn apply_web(lab: &Lab, spec: &str) {
    let file = lab.dir().join("web.toml");
    fs::write(&file, format!("candidates = ['m1', 'm2']\n{spec}")).expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text")]);
}

/// Writes the guide's files and runs its `leaseward` commands, with the lab's paths and ports.
fn follow_guide(lab: &Lab, front: u16, back: u16) {
    let mut guide = GUIDE
        .replace("/run/", &format!("{}/", lab.dir().display()))
        .replace("/var/lib/leaseward/agent/config/lb", lab.set_dir(2, "lb").to_str().expect("text"))
        .replace("bind :80", &format!("bind 127.0.0.1:{front}"))
        .replace(":8000", &format!(":{back}"))
        .replace("\n   ", "\n");
    if !is_root() {
        guide = guide.replace("user haproxy", "").replace("group haproxy", "");
    }
    fs::create_dir(lab.dir().join("lb")).expect("created");
    let blocks = guide.split("```").filter_map(|block| block.strip_prefix("jinja").or(block.strip_prefix("toml")));
    for (name, text) in ["lb/haproxy.cfg.tmpl", "lb-policy.toml", "haproxy.toml"].into_iter().zip(blocks) {
        fs::write(lab.dir().join(name), text).expect("written");
    }
    for line in guide.lines().filter_map(|line| line.strip_prefix("$ leaseward ")) {
        let args: Vec<_> = line.split(' ').take_while(|word| *word != "|").collect();
        let output = lab.command(&args).current_dir(lab.dir()).output().expect("it runs");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        if args[1] == "render" {
            assert!(output.stdout.ends_with(format!("server web 127.0.0.11:{back} check\n").as_bytes()), "{output:?}");
        }
    }
}

#[tokio::test]
async fn guide_keeps_backends_current_through_a_move_and_a_failover() {
    if Command::new("/usr/sbin/haproxy").arg("-v").output().is_err() {
        left_out!("haproxy is not installed");
        return;
    }
    let mut lab = lab(&[const { String::new() }; 3]).await;
    for (machine, name, address) in [(0, "m1", "127.0.0.11"), (1, "m2", "127.0.0.12")] {
        lab.stop_agent(machine).await;
        let file = lab.dir().join(format!("{name}.toml"));
        let settings = fs::read_to_string(&file).expect("read");
        fs::write(file, settings.replace("[node]", &format!("[node]\nadvertise = '{address}'"))).expect("written");
        lab.start_machine(machine);
        let has_address =
            async |lab: &Lab| Some(lab.get_at(0, &format!("/v1/machines/{name}")).await?["address"].clone());
        lab.until("the machine has its own address", has_address, json!(address)).await;
    }
    // The backend listens only on its machine's address, and answers with the machine's name.
    let (front, back) = (free_port(), free_port());
    for n in 1..=2 {
        let reply = format!("http-request return status 200 content-type text/plain string m{n}");
        let text = format!("global\n maxconn 9\nfrontend f\n mode http\n bind 127.0.0.1{n}:{back}\n {reply}\n");
        fs::write(lab.dir().join(format!("m{n}.cfg")), text).expect("written");
    }
    let start = format!("exec /usr/sbin/haproxy -db -f {}/$LEASEWARD_MACHINE.cfg", lab.dir().display());
    apply_web(&lab, &format!("command = ['sh', '-c', '{start}']"));
    follow_guide(&lab, front, back);

    lab.until("requests reach the server", async |_| page(front).await, "m1".to_owned()).await;
    lab.works(&["server", "move", "web", "--to", "m2"]);
    lab.until("requests follow the move", async |_| page(front).await, "m2".to_owned()).await;
    lab.kill_machine(1);
    lab.until("requests follow the failover", async |_| page(front).await, "m1".to_owned()).await;
    assert_eq!(lab.works(&["config", "history", "lb", "-o", "field=.version"]).trim(), "1");
}

#[tokio::test]
async fn every_move_is_reloaded_on_three_members() {
    let lab = replicated_lab(&[const { String::new() }; 3]).await;
    apply_web(&lab, "command = ['sleep', '1000']");
    let reload = "reload.command=['sh', '-c', 'read m <$LEASEWARD_TARGET/backend; echo $m >$LEASEWARD_TARGET.loaded']";
    lab.works(&["config", "policy", "lb", "templates=true", reload]);
    let template = "{{ servers.web.machine }} {{ machines[servers.web.machine].address }}\n";
    lab.works(&["config", "put", "lb", "backend.tmpl", "--text", template]);
    for to in ["m2", "m1"] {
        lab.works(&["server", "move", "web", "--to", to]);
        let has_loaded =
            |member| fs::read_to_string(lab.set_dir(member, "lb.loaded")).is_ok_and(|it| it.starts_with(to));
        eventually(&format!("the move to {to} is reloaded"), async || (0..3).all(has_loaded)).await;
    }
}
