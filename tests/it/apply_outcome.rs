//! What `apply` and `diff` promise to a CI job: an honest exit code, no harm, and no secret in its log.

use leaseward_tests::site::Site;

/// Shell functions. `spec NAME SCRIPT [LINE]` writes a server's file.
const PRELUDE: &str = r#"
spec() { mkdir -p c/servers; printf 'command = ["sh", "-c", "%s"]\n%s\n' "$2" "${3:-}" >"c/servers/$1.toml"; }
fails() { text=$1; shift; if "$@" >out 2>&1; then cat out; exit 1; fi; cat out; grep -q -- "$text" out; }
of() { leaseward server get "$1" -o "field=.$2"; }
"#;

async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site
}

fn run(site: &Site, script: &str) -> String {
    site.works(&format!("{PRELUDE} set -x\n{script}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashing_release_fails_with_its_log_and_stops_a_rolling_apply() {
    run(
        &site().await,
        r#"
        spec a 'exec sleep 600'; spec b 'exec sleep 600'; leaseward apply -f c
        export LEASEWARD_STABLE_FOR=20s; before=$(of b pid)
        for it in a b; do spec $it 'sleep 0.3; echo bad $((6 * 7)); exit 2' 'restart = { in_place = 1, cluster = 2 }'; done
        fails 'not applied: server/b' leaseward apply -f c --one-at-a-time; grep '| .*bad 42' out
        fails 'nothing was applied' leaseward apply -f c --one-at-a-time
        test $(of b pid) = $before

        spec b 'exec sleep 600'
        fails 'bad 42' leaseward apply -f c
        fails 'bad 42' leaseward server start a
        fails 'bad 42' leaseward server apply -f c/servers/a.toml
        leaseward apply -f c --no-wait
        mkdir empty; fails 'has no specs' leaseward apply -f empty

        spec a 'exec sleep 601'; spec b 'exec sleep 601'
        leaseward apply -f c --one-at-a-time --stable-for 1s 2>out; grep 'step 2 of 2: server/b' out
        spec a 'exec sleep 601' 'candidates = ["nowhere"]'; mv c/servers/a.toml c/servers/homeless.toml
        fails 'not every server can run' leaseward apply -f c --force
        "#,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_spares_paused_servers_and_prunes_only_what_is_meant() {
    let site = site().await;
    run(
        &site,
        r#"
        spec db "trap 'until test -e $PWD/may-stop; do sleep 0.1; done; exit' TERM; while :; do sleep 0.1; done"
        spec web 'exec sleep 600'; spec team-a 'exec sleep 600'; touch c/policy.toml; leaseward apply -f c
        before=$(of web pid); spec web 'exec sleep 601'
        leaseward server pause web -m 'disk check'
        fails 'paused: disk check' leaseward apply -f c
        fails 'paused: disk check' leaseward server apply -f c/servers/web.toml
        leaseward server resume web; leaseward maintenance on -m switches
        fails 'maintenance mode: switches' leaseward apply -f c
        test $(of web pid) = $before
        leaseward apply -f c --force; leaseward maintenance off

        mv c/servers c/apps
        fails 'only policy.toml' leaseward apply -f c --prune
        mv c/apps c/servers; mv c/servers/db.toml c/servers/db.tml
        fails 'db.tml is ignored, and server/db would be removed' leaseward apply -f c --prune
        mv c/servers/db.tml db.toml; rm c/servers/team-a.toml
        leaseward apply -f c --prune --prune-prefix team-; fails LW0404 of team-a pid
        leaseward diff -f c --prune-prefix team-; test $(of db phase) = running

        leaseward apply -f c --prune >out 2>&1 & echo $! >job
        "#,
    );
    site.until("leaseward server get db -o field=.phase | grep stopping").await;
    site.works("kill $(cat job); touch may-stop; leaseward wait server/db=stopped");
    run(
        &site,
        "
        mv db.toml c/servers; fails 'interrupted removal' leaseward diff -f c
        leaseward apply -f c --prune; test $(of db phase) = running
        leaseward server stop db; leaseward apply -f c --prune; test $(of db phase) = stopped
        ",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diff_with_a_read_only_token_shows_that_a_secret_changed_but_not_the_secret() {
    run(
        &site().await,
        r#"
        spec pay 'exec sleep 600' 'env = { PASSWORD = "hunter2", TOKEN = "hunter3", PATH = "/bin", OLD = "hunter4" }'
        mkdir c/notify; printf 'url = "http://127.0.0.1:1/hunter5"\nsecret = "hunter6"\n' >c/notify/ops.toml
        leaseward apply -f c; leaseward token create eye --role viewer --to eye
        leaseward --token-file eye diff -f c; leaseward --token-file eye server diff -f c/servers/pay.toml

        sed -i 's/hunter2/hunter7/; s/OLD/NEW/' c/servers/pay.toml; sed -i s/hunter6/hunter8/ c/notify/ops.toml
        for who in '--token-file eye' ''; do
            fails '^+env.PASSWORD = "(hidden, changed)"' leaseward $who diff -f c
            grep '^-env.OLD' out; grep '^+env.NEW' out; grep '^+secret' out
            test $(grep -cE 'hunter|^[-+](url|env.TOKEN|env.PATH)' out) = 0
            fails 'hidden, changed' leaseward $who server diff -f c/servers/pay.toml; test $(grep -c hunter out) = 0
        done
        fails LW0403 leaseward --token-file eye apply -f c
        "#,
    );
}
