//! Passwords in specs and in the output of hooks stay out of what people pass on.

use std::fs;

use super::{Listener, WEBHOOK, apply, site_with};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_reaches_no_event_log_notification_or_export() {
    let Some(site) = site_with("python3").await else { return };
    site.works("echo 200 >status; mkdir at");
    let hook = Listener::start(&site, WEBHOOK).await;
    for format in ["json", "slack", "alertmanager"] {
        let spec = format!("url = 'http://127.0.0.1:{}'\nsecret = 'hunter2'\nformat = '{format}'", hook.port);
        apply(&site, "notify", format, &spec);
    }

    // No tmpfs accepts this option, and none looks up its source.
    let mount = "type = 'tmpfs', device = '//ann:hunter2@nas/a', options = ['password=hunter2']";
    let failing = "['/bin/sh', '-c', 'echo denied for $0; exit 3', 'hunter2']";
    for (name, keys) in [
        ("disk", format!("grace = '1m'\nmounts = [{{ at = {:?}, {mount} }}]", site.path("at"))),
        ("hook", format!("hooks.pre_start.command = {failing}")),
        ("check", format!("start_timeout = '1s'\ncheck = {{ type = 'command', command = {failing} }}")),
    ] {
        let spec = format!("command = ['sleep', '600']\nrestart = {{ in_place = 0, cluster = 1 }}\n{keys}");
        fs::write(site.path(&format!("{name}.toml")), spec).unwrap();
        site.works(&format!("leaseward server apply -f {name}.toml --no-wait"));
    }
    for name in ["disk", "hook", "check"] {
        site.until(&format!("test $(grep -c 'server {name} ' received) -ge 3")).await;
    }

    let passed_on = site.works(
        "leaseward export --to git; leaseward diff -f git; leaseward events -o json
        cat received log/n1 git/*/*; find . -name audit.log -exec cat {} +",
    );
    assert!(passed_on.contains("pre_start: /bin/sh: exit 3") && !passed_on.contains("hunter2"), "{passed_on}");
    site.works("leaseward explain server/hook | grep 'denied for'; leaseward explain server/check | grep 'denied for'");
}
