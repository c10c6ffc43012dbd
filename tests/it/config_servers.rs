//! Config versions that harm the servers which load them, and versions that change a server's variables.

use std::fs;

use leaseward_tests::site::Site;

/// Logs what it loads and which variables it has. It exits on a file with `crash`, and is never ready with `hang`.
const APP: &str = r#"
file=$PWD/$LEASEWARD_MACHINE/agent/config/app/a
load() { echo "$LEASEWARD_MACHINE $(cat $file) $WORD" >>$LEASEWARD_SERVER.log; if grep -q crash $file; then exit 7; fi; }
trap load HUP; echo $WORD >>$LEASEWARD_SERVER.starts; rm -f $LEASEWARD_SERVER.ready; load
grep -q hang $file || touch $LEASEWARD_SERVER.ready
while :; do sleep 0.1; done
"#;

/// Returns a site with the machine `n1`, and the set `app` with the file `a`.
async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    fs::write(site.path("app.sh"), APP).expect("written");
    site.works("leaseward config put app a --text one");
    site
}

/// Defines a server. Its check fails while the file `SERVER.sick` exists and the set is not at `one`.
fn apply(site: &Site, name: &str, more: &str) {
    let check = "test -e $LEASEWARD_SERVER.ready && { grep one $LEASEWARD_MACHINE/agent/config/app/a || ! ls $LEASEWARD_SERVER.sick; }";
    let spec = format!(
        "command = ['sh', 'app.sh']\ncwd = {:?}\nrequires_fence = 'F0'\ngrace = '1s'\nconfig = ['app']\nreload_signal = 'HUP'
         start_timeout = '10m'\nrestart = {{ in_place = 100, backoff = ['500ms'] }}\n{more}
         check = {{ type = 'command', command = ['sh', '-c', {check:?}], interval = '300ms', timeout = '20s' }}",
        site.path("")
    );
    fs::write(site.path(&format!("{name}.toml")), spec).expect("written");
    site.works(&format!("leaseward server apply -f {name}.toml"));
}

fn field(site: &Site, server: &str, name: &str) -> String {
    site.works(&format!("leaseward server get {server} -o field=.{name}"))
}

#[tokio::test]
async fn version_that_harms_the_canary_reaches_no_other_member() {
    let mut site = site().await;
    site.join("m2", "member").await;
    apply(&site, "web", "per_machine = true");
    site.works(
        "leaseward config policy app reload.server=web rollout.canaries=1 rollout.roll_back=true rollout.bake=1h",
    );
    let (pid, is_restored) = (field(&site, "web.n1", "pid"), "tail -n1 web.m2.log | grep one; test -e web.m2.ready");

    site.fails("leaseward config put app a --text crash", "web.m2: the server failed after the switch: exit 7");
    site.until(is_restored).await;
    site.works("leaseward wait config/app=synced@3; leaseward wait server/web.m2=running");

    // A check that fails late in the bake time halts the rollout, and the canary returns to the files that worked.
    site.works("leaseward config policy app rollout.roll_back=false; leaseward config put app a --text two --no-wait");
    site.until("leaseward config monitor app | grep -E 'm2 .* applied +4'").await;
    site.works("touch web.m2.sick");
    site.until("leaseward config rollout app | grep 'health checks failed'").await;
    site.until(is_restored).await;

    assert_eq!((site.works("cat web.n1.log"), field(&site, "web.n1", "pid")), ("n1 one".into(), pid));
}

#[tokio::test]
async fn correction_restarts_a_server_that_does_not_become_ready() {
    let site = site().await;
    apply(&site, "web", "");
    site.works("leaseward config policy app reload.server=web reload.restart=true");
    site.works("leaseward config put app a --text hang --no-wait");
    site.until("grep hang web.log").await;
    site.works("leaseward config put app a --text two --timeout 2m; tail -n1 web.log | grep two");

    // Here the version is applied, and only the next start finds the fault.
    site.works("leaseward config policy app reload= reload.server=web; leaseward config put app a --text hang");
    site.works("leaseward server restart web --no-wait");
    site.until("test ! -e web.ready").await;
    site.works("leaseward config put app a --text three --timeout 2m; leaseward wait server/web=running");
    site.works("tail -n1 web.log | grep three");
}

#[tokio::test]
async fn changed_env_file_reaches_every_server_that_reads_it() {
    let site = site().await;
    let put = |text: &str| format!("leaseward config put app env --text '{text}'");
    site.works(&format!("{}; ln -s n1/agent/config/app/env link", put("WORD=old")));
    apply(&site, "web", &format!("env_file = {:?}", site.path("n1/agent/config/app/env")));
    apply(&site, "job", &format!("env_file = {:?}", site.path("link")));
    let last_words = "tail -qn1 web.log job.log | cut -d' ' -f3 | xargs";
    let starts = || site.works("cat web.starts job.starts");

    site.works(&put("WORD=new"));
    assert_eq!(site.works(last_words), "new new", "the set needs no reload");
    site.works(&format!("leaseward config policy app reload.server=web; {}", put("WORD=newer")));
    assert_eq!(site.works(last_words), "newer newer", "a signal cannot change a variable");

    // Neither the same variables nor a file that no start could read end a process.
    let before = starts();
    site.works(&put("# rotated\nWORD=\"newer\""));
    site.fails(&put("WORD=\"open"), "env_file");
    site.works("leaseward server pause job --message test");
    site.fails(&format!("leaseward config policy app reload=; {}", put("WORD=last")), "paused");
    assert_eq!(starts(), before);
}
