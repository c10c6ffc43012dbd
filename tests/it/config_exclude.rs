//! Leaving paths out of a publish, and the patterns of `ignore`.

use leaseward_tests::site::Site;

/// The directory of the set `app` on `n1`.
pub(crate) const LIVE: &str = "n1/agent/config/app";

/// Starts one machine, and creates the source `src` with the file `a`.
pub(crate) async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site.works("mkdir src; echo 1 >src/a");
    site
}

/// Gives the set `secret` the key file `k`, and no members.
pub(crate) fn encrypted_set(site: &Site) {
    site.works(r#"leaseward config policy secret members.a=b "key='$(leaseward config key k --create)'""#);
}

fn paths(site: &Site, set: &str) -> String {
    site.works(&format!("leaseward config get {set} | awk 'NR > 1 {{ print $1 }}' | xargs"))
}

#[tokio::test]
async fn every_source_excludes_the_same_paths() {
    const INCLUDED: &str = ".leasewardignore a d d/keep.bak d/tmp d/top";
    let site = site().await;
    site.works(&format!(
        r"leaseward config publish app --from src
        cd src; mkdir .git d tmp; touch .git/config other d/x.bak d/keep.bak d/tmp d/top top tmp/keep.bak
        printf '# comment\n\n*.bak\r\n!keep.bak\ntmp/\n/top\n' >.leasewardignore
        tar cf ../src.tar .; cp -a . ../{LIVE}; mkfifo pipe.bak; touch tmp/$(printf '\377')"
    ));
    encrypted_set(&site);
    for source in [
        "app --from-member n1",
        "dir --from src",
        "tar --tar src.tar",
        "secret --from src --key k",
        "one --from src --also two=src",
    ] {
        site.works(&format!("leaseward config publish {source} --exclude other"));
    }
    let cluster = site.program("program", "publisher:library").await;
    let request = cluster.publish("library").expect("a name").exclude("other");
    request.directory(site.path("src")).await.expect("published");
    for set in ["app", "dir", "tar", "secret", "one", "two", "library"] {
        assert_eq!(paths(&site, set), INCLUDED, "{set}");
    }

    site.works("leaseward config verify dir --dir src --exclude other");
    site.fails("leaseward config verify dir --dir src", "other");
    site.works("leaseward config publish dir --from src --exclude other --exclude '!x.bak'");
    site.fails("leaseward config diff dir 1", "A d/x.bak");
    site.works("leaseward config diff dir 1 --exclude d/");

    site.fails("unset LEASEWARD_YES; leaseward config publish dir --from src --exclude '*'", "has no files");
    site.fails("echo 'a[' >>src/.leasewardignore; leaseward config publish dir --from src", ".leasewardignore:7");
    site.fails("ln -sf a src/.leasewardignore; leaseward config publish dir --from src", "regular file");
}

#[tokio::test]
async fn publish_warns_about_files_that_should_be_excluded() {
    let site = site().await;
    site.works("mkdir src/d; cd src; touch d/.leasewardignore host_a host_b .gitignore");
    site.works(r#"leaseward config policy app 'ignore=["host_*"]'"#);
    let out = site.works("leaseward config publish app --from src 2>&1");
    for text in ["host_a, host_b", "d/.leasewardignore"] {
        assert!(out.lines().any(|line| line.starts_with("warning") && line.contains(text)), "{out}");
    }
    let out = site.works("leaseward config publish app --from src --exclude d --exclude 'host_*' 2>&1");
    assert!(!out.contains("warning"), "{out}");
}

#[tokio::test]
async fn accepted_ignore_patterns_protect_files() {
    let site = site().await;
    site.fails(r#"leaseward config policy app 'ignore=["!a"]'"#, "cannot negate");
    site.fails(r#"leaseward config policy app 'ignore=["../a"]'"#, "relative to the set");
    site.works(&format!(
        r#"leaseward config policy app 'ignore=["uploads/", "./cache", "/top", "*.pid"]'
        mkdir src/d; leaseward config publish app --from src
        (cd {LIVE}; mkdir uploads cache; touch uploads/x cache/x top d/top d/x.pid)
        leaseward config put app a --text 2"#
    ));
    let left = site.works(&format!("cd {LIVE}; find * -type f | sort | xargs"));
    assert_eq!(left, "a cache/x d/x.pid top uploads/x");
}

#[tokio::test]
async fn source_may_be_a_link_and_hold_ignored_pipes_and_dangling_links() {
    let site = site().await;
    encrypted_set(&site);
    site.works("mkfifo src/ctl; ln -s none src/link; ln -s src current; tar cf src.tar -C src .");
    site.fails("leaseward config publish app --from current", "pipes");
    site.works(r#"for set in app secret; do leaseward config policy $set 'ignore=["ctl"]'; done"#);
    for source in ["app --from current", "app --tar src.tar", "app --from-member n1", "secret --from current --key k"] {
        let out = site.works(&format!("leaseward config publish {source} 2>&1"));
        assert!(out.contains("will dangle: link -> none"), "{out}");
    }
    let cluster = site.program("program", "publisher:app").await;
    cluster.publish("app").expect("a name").directory(site.path("current")).await.expect("published");
    assert_eq!(paths(&site, "app"), "a link");
    site.works("leaseward config verify app --dir current");

    site.works(
        "chmod 660 src/a; tar cf acl.tar --format=pax --pax-option SCHILY.acl.access:=group::--- -C src a
        leaseward config publish app --tar acl.tar",
    );
    assert_eq!(site.works(&format!("stat -c %a {LIVE}/a")), "600");
}
