//! A healthy server stays in a load balancer's template, and in its health probe.

use std::fs;

use leaseward_tests::site::Site;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backend_is_removed_only_after_its_tolerated_check_failures() {
    let mut site = Site::new();
    site.lease_ttl = "30s";
    site.init("").await;
    site.join("m1", "member").await;
    let dir = site.path("").display().to_string();
    // Each check waits for its result in a file, so the test decides how many fail.
    let check = format!("cd {dir}; until test -e result; do sleep 0.05; done; mv result taken; exit $(cat taken)");
    let check = format!(
        "check = {{ type = 'command', command = ['sh', '-c', {check:?}], misses = 3, interval = '100ms', timeout = '5m' }}"
    );
    fs::write(site.path("web.toml"), format!("command = ['sleep', '600']\ncandidates = ['m1']\n{check}")).unwrap();
    let next_check = async |site: &Site, code: u8| {
        site.works(&format!("echo {code} >new; mv new result"));
        site.until("test ! -e result").await;
    };
    site.works("leaseward server apply -f web.toml --no-wait");
    next_check(&site, 0).await;
    site.works(&format!(
        r#"leaseward wait server/web=running; leaseward machine label n1 role=edge
        leaseward config policy lb templates=true members.role=edge 'reload.command=["sh", "-c", "cat $LEASEWARD_TARGET/up >>{dir}/loaded"]'
        leaseward config put lb up.tmpl --text '{{{{ servers.web.state }}}},'"#
    ));
    let probe = "leaseward api GET /v1/health/server/web";

    next_check(&site, 1).await;
    next_check(&site, 1).await;
    site.works(&format!("leaseward wait server/web=unhealthy; {probe}"));
    next_check(&site, 0).await;
    site.works("leaseward wait server/web=running");

    site.stop("m1");
    site.start("m1");
    site.until("grep 'server adopted' log/m1").await;
    // The check of the previous agent may take the first result.
    while site.run("sed '1,/server adopted/d' log/m1 | grep 'server is running'").is_err() {
        next_check(&site, 0).await;
    }
    assert_eq!(site.works(&format!("{probe} >/dev/null; cat loaded")), "running,");

    site.works("leaseward server pause web -m keep");
    while site.run(probe).is_ok() {
        next_check(&site, 1).await;
    }
    site.until("grep -x running,unhealthy, loaded").await;
    site.works("leaseward status 2>&1 | grep '✖ server web is failing its health checks'");
}
