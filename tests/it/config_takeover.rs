//! Taking over a directory that exists, and targets that are mounted or full.
//!
//! Each test is a script with one real agent. It has private namespaces, so its mounts and processes end with it.

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;

const UNSHARE: &str = "unshare -rmnpf --mount-proc --kill-child";

/// Starts machine `m1`, which keeps the set `app` in `etc/app`.
const PRELUDE: &str = r#"
ip link set lo up
mkdir etc src ct
cat >m1.toml <<END
node = { name = "m1", listen = "127.0.0.1:7420", data = "$PWD/data", socket = "" }
timing.lease_ttl = "10s"
machine = { real_time = false, config_dir = "$PWD/etc" }
END
export LEASEWARD_ADDR=127.0.0.1:7420
soon() { local end=$((SECONDS + 60)); until "$@"; do test $SECONDS -lt $end; sleep 0.2; done; }
start() { leaseward agent --config m1.toml 2>>log/m1 & agent=$!; soon leaseward machine get m1; }
fails() { if "${@:2}" >out 2>&1; then cat out; exit 1; fi; cat out; grep -q -- "$1" out; }
shows() { leaseward config monitor app >shown; cat shown; grep -q "$1" shown; }
has() { test "$(cat "$1")" = "$2"; }
policy() { leaseward config policy app "$@"; }
publish() { echo "$1" >src/a; leaseward config publish app --from src "${@:2}"; }
takeover() { leaseward config takeover app etc/app --machine m1 "$@"; }
# Runs a line with ./etc as /etc.
at_etc() { unshare -m sh -c "mount --bind etc /etc && $1"; }
# Mounts $1 at $2 in another mount namespace. $inside is this directory as seen from there.
container() {
    rm -f mounted
    unshare -m sh -c 'mount --bind "$0" "$1" && touch mounted && exec sleep 600' "$1" "$2" &
    container=$! inside=/proc/$!/root$PWD
    soon test -e mounted
}
stop() { kill -9 "$1"; wait "$1" || true; }
start
"#;

async fn run(script: &str) {
    let site = Site::new();
    if site.run(&format!("{UNSHARE} ip link set lo up")).is_err() {
        return left_out!("it needs user namespaces and ip");
    }
    std::fs::write(site.path("script"), [PRELUDE, script].concat()).expect("written");
    site.works(&format!("{UNSHARE} bash -eux script 2>&1"));
}

#[tokio::test]
async fn policy_names_the_directory_without_a_restart() {
    run(r#"
        mkdir -p srv/app; echo old >srv/app/a
        policy directory=$PWD/srv/app/; fails takeover publish 1; has srv/app/a old
        leaseward config takeover app srv/app --machine m1 --yes; has srv/app/a 1; test ! -e etc/app
        fails overlaps leaseward config policy other directory=$PWD/srv
        echo 2 >srv/app/a; leaseward config publish app --from-member m1; test $(leaseward config get app a) = 2

        policy directory=$PWD/data/sets; soon shows 'own Leaseward data'; test ! -e data/sets
        policy directory=$PWD/srv/new; soon has srv/new/a 2; soon shows applied
        # A publisher who creates the set again does not inherit its directory.
        leaseward config rm app --yes; publish 3; has etc/app/a 3; has srv/new/a 2; has srv/app/a 2
    "#)
    .await;
}

#[tokio::test]
async fn takeover_shows_differences_asks_and_keeps_a_copy() {
    run(r#"
        mkdir etc/app; echo old >etc/app/a; echo mine >etc/app/local; echo secret >etc/app/key
        echo m1 >etc/app/rendered; echo '{{ machine }}' >src/rendered.tmpl; touch src/new
        chmod 640 etc/app/local; inode=$(stat -c %i etc/app/key)
        policy 'ignore=["key"]' templates=true
        fails 'config takeover' publish 1
        at_etc "leaseward config takeover app /etc/app --machine m1 --dry-run" >plan
        test "$(xargs <plan)" = 'DIFFERENCE PATH content a extra local missing new'
        (unset LEASEWARD_YES; fails --yes takeover)
        chmod o+w etc; fails 'another user' takeover; chmod o-w etc
        has etc/app/a old; test "$(ls -A etc | xargs)" = '.app.leaseward-version app'
        at_etc "leaseward config takeover app /etc/app --machine m1"
        has etc/app/a 1; test ! -e etc/app/local; test "$(stat -c %i etc/app/key)" = "$inode"
        publish 2; publish 3; takeover 2>out; grep 'nothing to take over' out
        fails machine.targets leaseward config takeover app src --machine m1
        fails etc/typo leaseward config takeover app etc/typo --machine m1
        cd etc/.app.leaseward-original-1; test "$(stat -c %a .)" = 700
        has a old; has local mine; has key secret; has ../app/key secret; test "$(stat -c %a local)" = 640
    "#)
    .await;
}

#[tokio::test]
async fn interrupted_takeover_keeps_later_edits() {
    run(r#"
        mkdir etc/app; echo old >etc/app/a
        policy "check.command=['sh', '-c', 'cd $PWD; touch checking; test -e go || sleep 600', '{tree}']"
        fails LW0805 publish 1
        takeover --no-wait; soon test -e checking; stop $agent
        has etc/app/a old; has etc/.app.leaseward-original-1/a old
        echo edited >etc/app/a; touch go; rm log/m1; start
        soon grep LW0805 log/m1; has etc/app/a edited
        takeover
        has etc/app/a 1; has etc/.app.leaseward-original-2/a edited
    "#)
    .await;
}

#[tokio::test]
async fn mount_point_is_taken_over_with_the_files_layout() {
    run(r"
        mkdir etc/app; mount -t tmpfs none etc/app; echo old >etc/app/a; echo mine >etc/app/local
        fails layout=files publish 1
        policy layout=files; takeover
        has etc/app/a 1; has etc/app/local mine; has etc/.app.leaseward-original-1/a old
    ")
    .await;
}

#[tokio::test]
async fn bind_mounted_tree_goes_stale_once_and_is_not_deleted() {
    run(r"
        mkdir src/sub; publish 1
        mount --bind etc/app/sub ct; publish 2 --no-wait; soon shows 'drifted.*bind mount'
        umount ct; container etc/app ct; publish 3 --no-wait; soon has etc/app/a 3
        fails 'in process.*layout=files' publish 30; has $inside/ct/a 2
        stop $container; publish 31; container etc/app ct
        policy layout=files; publish 4; has $inside/ct/a 4; soon shows ' applied'
        stop $container; touch file; container etc/app/a file
        publish 5 --no-wait; soon shows 'drifted.*bind mount'; has $inside/file 4
    ")
    .await;
}

#[tokio::test]
async fn mounts_that_follow_a_switch_are_allowed() {
    run(r"
        publish 1
        container etc ct; parent=$inside; container etc/app etc/app
        for v in 2 3 4; do publish $v; has $parent/ct/app/a $v; has $inside/etc/app/a $v; done
        soon shows ' applied'
    ")
    .await;
}

#[tokio::test]
async fn mount_that_outlasts_a_reload_is_reported_and_never_emptied() {
    run(r#"
        policy "reload.command=['grep', '-v', 'bad', '$PWD/etc/app/a']" scan_each=200ms
        publish 1; container etc/app ct
        publish 2 --no-wait; soon shows 'drifted.*bind mount'
        fails 'old version' publish 3; has $inside/ct/a 1
        stop $container; soon shows ' applied *3'
        container etc/app ct
        fails LW0812 publish bad; has etc/app/a 3
        fails 'old version' publish 5; has $inside/ct/a 3
        stop $container; soon shows ' applied *5'; test ! -e etc/.app.leaseward-held
    "#)
    .await;
}

#[tokio::test]
async fn reload_that_renews_the_mount_also_runs_for_identical_files() {
    run(r#"
        policy "reload.command=['sh', '-c', 'cd $PWD; umount ct; mount --bind etc/app ct']"
        for v in 1 2 2 3; do publish $v; soon shows ' applied'; has ct/a $v; done
    "#)
    .await;
}

#[tokio::test]
async fn full_disk_keeps_the_old_version_until_there_is_space() {
    run(r"
        mount -t tmpfs -o size=70m none etc
        for layout in tree files; do
            policy layout=$layout; publish old
            fails 'No space' dd if=/dev/zero of=etc/filler bs=1M
            fails 'not enough space.*needed' publish new-$layout
            has etc/app/a old; shows 'rejected.*space'
            rm etc/filler; soon shows ' applied'; has etc/app/a new-$layout
        done
    ")
    .await;
}
