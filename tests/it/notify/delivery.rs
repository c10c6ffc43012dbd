//! Delivery to receivers that throttle, refuse, sit behind a proxy or have an old certificate.

use std::fs;

use serde_json::Value;

use super::{Listener, WEBHOOK, apply, received, site_with};

const FAILING_JOB: &str = "cron = '0 3 29 2 *'\ncommand = ['false']";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_obeyed_and_a_refused_message_blocks_no_other() {
    let Some(site) = site_with("python3").await else { return };
    site.works("echo 429 >status");
    let hook = Listener::start(&site, WEBHOOK).await;
    apply(&site, "notify", "ops", &format!("url = 'http://127.0.0.1:{}'", hook.port));
    for timer in ["first", "poison", "last"] {
        apply(&site, "timer", timer, FAILING_JOB);
    }
    site.fails("leaseward timer run first", "LW0390");
    site.until("grep 429 received").await;

    // While the receiver refuses everything, nothing is lost.
    site.works("echo 422 >status");
    site.fails("leaseward timer run poison || leaseward timer run last", "LW0390");
    site.until(r#"grep '"status": 400' received"#).await;
    site.works("echo 200 >status");
    site.until("leaseward notify get ops -o field=.pending | grep -x 0").await;

    let requests = received(&site);
    let at = |request: &Value| request["at"].as_f64().unwrap();
    let mut after_throttling = requests.windows(2).filter(|pair| pair[0]["status"] == 429);
    assert!(after_throttling.all(|pair| at(&pair[1]) - at(&pair[0]) >= 3.0), "{requests:?}");
    let accepted = requests.iter().filter(|it| it["status"] == 200).map(|it| it["body"]["subject"].as_str().unwrap());
    let accepted: Vec<_> = accepted.collect();
    assert!(accepted.ends_with(&["first", "last"]), "{requests:?}");
    assert_eq!(site.works("leaseward notify get ops -o field=.dropped"), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_carries_http_and_https_and_an_expired_pin_is_refused_after_a_warning() {
    let Some(site) = site_with("python3 openssl tinyproxy").await else { return };
    site.works(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext subjectAltName=IP:127.0.0.1 \
            -subj /CN=hook -keyout hook.key -out hook.pem -days 10
        openssl x509 -in hook.pem -signkey hook.key -days -1 -out old.pem
        echo 200 >status",
    );
    let settings = "printf 'Listen 127.0.0.1\\nPort %s\\nBasicAuth ann hunter2\\n' $PORT >proxy.conf";
    fs::write(site.path("proxy"), format!("{settings}; exec tinyproxy -d -c proxy.conf >log/proxy")).unwrap();
    let proxy = Listener::start(&site, "sh proxy").await;
    let plain = Listener::start(&site, WEBHOOK).await;
    let secure = Listener::start(&site, &format!("{WEBHOOK} hook.pem hook.key")).await;
    let through = |login: &str| format!("proxy = 'http://{login}@127.0.0.1:{}'", proxy.port);
    let pinned = |file: &str, port: u16| format!("url = 'https://127.0.0.1:{port}'\nca_file = {:?}", site.path(file));

    for url in [format!("url = 'http://127.0.0.1:{}'", plain.port), pinned("hook.pem", secure.port)] {
        apply(&site, "notify", "ops", &format!("{url}\n{}", through("ann:wrong")));
        site.fails("leaseward notify test ops", "40");
        apply(&site, "notify", "ops", &format!("{url}\n{}", through("ann:hunter2")));
        site.works("leaseward notify test ops");
    }
    assert!(received(&site)[0]["via"].as_str().is_some_and(|via| via.contains("tinyproxy")));
    site.until(&format!("grep 'CONNECT 127.0.0.1:{}' log/proxy", secure.port)).await;
    assert!(!site.works("leaseward notify get ops -o json").contains("hunter2"));

    site.until("grep 'certificate_expiring.*CN=hook' received").await;
    let expired = Listener::start(&site, &format!("{WEBHOOK} old.pem hook.key")).await;
    apply(&site, "notify", "ops", &pinned("old.pem", expired.port));
    site.fails("leaseward notify test ops", "xpired");
}
