//! Edits that people and packages make on a member.

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;

use crate::config_exclude::{LIVE, site};

const FOUND: &str = "n1/agent/sync/sets/app/found";

#[tokio::test]
async fn edit_is_shown_outlives_a_rollback_and_is_saved_when_overwritten() {
    let mut site = site().await;
    site.join("n0", "member").await;
    site.works(
        r#"leaseward config policy app rollout.canaries=1 rollout.roll_back=true templates=true \
            'check.command=["test", "!", "-e", "{tree}/typo"]'
        umask 022; chmod 644 src/a; echo 'id {{ machine }}' >src/id.tmpl; leaseward config publish app --from src"#,
    );
    for layout in ["tree", "files"] {
        site.works(&format!("leaseward config policy app layout={layout}; leaseward wait config/app=synced"));
        site.works("leaseward config diff app --machine n1");
        site.works(&format!("echo urgent {layout} | tee {LIVE}/a >>{LIVE}/id"));
        let diff = site.works("leaseward config diff app --machine n1 2>/dev/null || test $? = 1");
        assert_eq!(
            diff,
            format!("M a\n@@ -1 +1 @@\n-1\n+urgent {layout}\nM id\n@@ -1 +1,2 @@\n id n1\n+urgent {layout}")
        );

        site.until("leaseward config monitor app | grep 'n1 .*drifted'").await;
        site.fails("leaseward config put app typo --text x", "overwrites local changes on n1");
        site.until(
            "test $(leaseward config monitor app -o field=.applied | uniq) = $(leaseward config ls -o field=.version)",
        )
        .await;
        assert_eq!(site.works(&format!("cat {LIVE}/a")), format!("urgent {layout}"));

        site.works(&format!("for text in 1 2 3; do leaseward config put app b --text $text; done; grep -x 1 {LIVE}/a"));
        site.until(&format!("grep -x 'urgent {layout}' {FOUND}/a")).await;
    }
    assert_eq!(site.works(&format!("cat {FOUND}/%1/a")), "urgent tree");

    site.works("leaseward token create guest --role viewer -o field=.token >guest");
    site.fails("leaseward config diff app --machine n1 --token-file guest", "LW0403");
}

#[tokio::test]
async fn repair_and_adoption_wait_for_an_editor() {
    let site = site().await;
    site.works("leaseward config publish app --from src");
    for (layout, drift, result) in [("tree", "repair", "1"), ("files", "repair", "1"), ("tree", "adopt", "saved")] {
        site.works(&format!(
            "leaseward config policy app layout={layout} drift={drift}; leaseward wait config/app=synced"
        ));
        site.works(&format!("echo typing >{LIVE}/.a.swp; echo saved >{LIVE}/a"));
        site.until("leaseward config monitor app | grep 'waiting for an editor.*a.swp'").await;
        site.works(&format!("grep saved {LIVE}/a; rm {LIVE}/.a.swp"));
        site.until(&format!("grep -x {result} {LIVE}/a && leaseward config get app a | grep -x {result}")).await;
    }
    assert_eq!(site.works("leaseward config get app -o name"), "a");
}

/// Defines `dpkg` for a root directory in which the set `app` is `/config/app`.
const DPKG: &str =
    r#"dpkg() { command dpkg --root=$PWD/n1/agent --force-not-root --force-bad-path --log=log/dpkg "$@"; }"#;

/// Builds versions 1 and 2 of a package. The second changes both of its conffiles, and adds a third.
fn build_packages(site: &Site) {
    site.works(
        r#"umask 022; mkdir -p n1/agent/var/lib/dpkg/updates p/DEBIAN p/config/app; touch n1/agent/var/lib/dpkg/status
        for v in 1 2; do
            printf 'Package: app\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: app\n' $v >p/DEBIAN/control
            for file in ours stock $(test $v = 1 || echo added); do
                echo package $v >p/config/app/$file; echo /config/app/$file
            done >p/DEBIAN/conffiles
            dpkg-deb --root-owner-group -Znone -b p $v.deb
        done"#,
    );
}

#[tokio::test]
async fn package_upgrade_completes_under_each_drift_policy() {
    for (drift, stock) in [("report", "package 2"), ("repair", "package 1"), ("adopt", "package 2")] {
        let site = site().await;
        if site.run("dpkg-deb --version").is_err() {
            return left_out!("needs dpkg");
        }
        build_packages(&site);
        site.works(&format!(
            "{DPKG}; dpkg -i 1.deb; echo our settings >{LIVE}/ours
            leaseward config publish app --from {LIVE}; leaseward config policy app drift={drift}
            leaseward wait config/app=synced; dpkg --unpack 2.deb"
        ));

        // dpkg configures a package only after it has unpacked all others.
        let waiting = if drift == "report" { "drifted" } else { "waiting for an editor or package manager" };
        site.until(&format!("leaseward config monitor app | grep '{waiting}'")).await;
        site.works(&format!("{DPKG}; ls {LIVE}/stock.dpkg-new; dpkg --force-confold --configure app"));

        let state = if drift == "report" { "drifted" } else { "applied" };
        site.until(&format!(
            "grep -x '{stock}' {LIVE}/stock && leaseward config monitor app | grep -v dpkg-new | grep 'n1 .* {state} '"
        ))
        .await;
        site.works(&format!("{DPKG}; dpkg -s app | grep 'ok installed'; grep -x 'our settings' {LIVE}/ours"));
        let new_conffile = match drift {
            "report" => "leaseward config diff app --machine n1 | grep -x '+package 2'".to_owned(),
            "repair" => format!("grep -x 'package 2' {FOUND}/added && grep -x 'package 2' {FOUND}/stock"),
            _ => "leaseward config get app added".to_owned(),
        };
        site.until(&new_conffile).await;

        let versions = site.works("leaseward config history app -o field=.version");
        assert_eq!(versions != "1", drift == "adopt", "{drift}: {versions}");
        for version in versions.lines() {
            let files = site.works(&format!("leaseward config get app --version {version}"));
            assert!(!files.contains("dpkg-new"), "{drift}: v{version} has a work file: {files}");
        }
    }
}
