//! What low roles can read in a cluster made by `init`, and the audit log.

use leaseward_state::Command;
use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use serde_json::Value;

use super::start_server;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_roles_read_no_environment_log_or_private_file() {
    let mut site = Site::new();
    site.init("").await;
    start_server(&site, "n1");
    site.works("umask 022; mkdir -p t/dir; echo a=1 >t/open.toml; leaseward config publish public --from t");
    site.works("echo one >t/key; echo two >t/dir/key; chmod go= t/key t/dir; leaseward config publish app --from t");
    site.works("echo 'cat $1/key; false' >check; printf hunter%s 3 >t/key; leaseward config publish bad --from t");
    site.works(r#"leaseward config policy bad "check.command=['/bin/sh', '$PWD/check', '{tree}']""#);
    site.fails("leaseward config put bad more --text x", "hunter3");
    let listing: Value = site.works("leaseward api GET /v1/configs/app/versions/1").parse().unwrap();
    let private =
        listing["entries"].as_array().unwrap().iter().filter(|it| it["path"].as_str().unwrap().ends_with("key"));
    let manifest = site.works("leaseward config history app -o field=.manifest");
    let secrets: Vec<_> =
        private.map(|it| it["digest"].as_str().unwrap()).chain([&*manifest, "hunter2", "hunter3"]).collect();
    assert_eq!(secrets.len(), 5);

    let routes = "servers servers/web servers/web/history events operations explain/server/web explain/config/bad \
        configs configs/app configs/app/versions configs/app/versions/1 configs/app/diff?from=0 configs/bad/members";
    for (name, role) in [("v", "viewer"), ("h", "holder:"), ("p", "publisher:public"), ("o", "operator")] {
        let (program, is_allowed) = (site.program(name, role).await, role == "operator");
        let cli = format!("leaseward --token-file {name}.token");
        let all = site.works(&format!("for route in {routes}; do {cli} api GET /v1/$route; done"));
        assert!(secrets.iter().all(|secret| all.contains(secret) == is_allowed), "{role}: {all}");
        for read in ["server logs web", "config get app key", "config get app dir/key"] {
            let result = site.run(&format!("{cli} {read}"));
            assert_eq!(
                result.as_ref().err().map(|why| why.contains("LW0403")),
                (!is_allowed).then_some(true),
                "{result:?}"
            );
        }
        assert_eq!(site.works(&format!("{cli} config get app open.toml")), "a=1");
        assert_eq!(program.config::<Value>("public", "open.toml").await.unwrap().current().value["a"], 1);
        let refusal = program.config::<Value>("app", "open.toml").await.err();
        assert_eq!(refusal.as_ref().map(leaseward::Error::code), (!is_allowed).then_some("LW0403"));
    }

    site.works("leaseward token create scraper --role metrics --to scraper");
    site.fails("leaseward --token-file scraper lease ls", "LW0403");
    if site.run("curl --version").is_err() {
        return left_out!("reading metrics needs curl");
    }
    let curl = format!("curl -sSf --cacert v.pem https://{}/metrics", site.api("n1"));
    site.fails(&curl, "401");
    site.works(&format!("{curl} --oauth2-bearer $(cat scraper) | grep leaseward_certificate_expiry"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrative_writes_name_their_principal_once() {
    let mut site = Site::new();
    site.init("").await;
    let program = site.program("ops", "operator").await;
    site.works("leaseward lease acquire job --ttl 1h; leaseward --token-file ops.token machine cordon n1 -m test");
    program.client().write(Command::Revoke { lease: "job".parse().unwrap(), token: None }).await.unwrap();
    site.until(
        "grep lease/job n1/audit.log; grep -F \"[$(leaseward lease get job -o field=.modified),\" n1/audit.position",
    )
    .await;
    site.kill("n1");
    site.start("n1");
    site.until("leaseward machine get n1").await;
    site.works("leaseward --addr unix:n1/agent.sock machine resume n1; leaseward node promote n1");
    site.works("leaseward kv put app/a hunter2; leaseward kv put b 1; leaseward kv rm b");
    site.works("leaseward --token-file ops.token kv rm --prefix app/; leaseward backup create b.lwb");
    site.until("grep download_backup n1/audit.log").await;
    site.works("! grep hunter2 n1/audit.log");

    let brief = |line: &str| {
        let record: Value = line.parse().unwrap();
        ["principal", "action", "object"].map(|key| record[key].as_str().unwrap().to_owned()).join(" ")
    };
    let local = format!("uid:{}@n1 resume machine/n1", site.works("id -u"));
    assert_eq!(
        site.works("tail -n +4 n1/audit.log").lines().map(brief).collect::<Vec<_>>(),
        [
            "token:admin create_token token/ops",
            "token:ops cordon machine/n1",
            "token:ops revoke lease/job",
            &local,
            "token:admin promote_node node/n1",
            "token:admin put_key key/app/a",
            "token:admin put_key key/b",
            "token:admin delete_key key/b",
            "token:ops delete_prefix key/app/",
            "token:admin download_backup cluster",
        ]
    );
    site.works("for it in machine/n1 lease/job; do leaseward events --for $it | grep -F '[token:ops]'; done");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn templates_read_keys_only_with_the_right_of_their_publisher() {
    let mut site = Site::new();
    site.init("").await;
    site.join("m1", "member").await;
    site.works("leaseward token create ci --role publisher:lb --to ci; leaseward config policy lb templates=true");
    site.works(
        "leaseward token create kv --role publisher:lb --role keys:app/ --to kv; leaseward kv put app/a hunter2",
    );
    site.works(r#"mkdir t; echo '{{ keys["app/a"] }} {{ vars.n + 1 }}' >t/a.tmpl; echo n=1 >t/@vars.toml"#);
    site.fails("leaseward --token-file ci config publish lb --from t", "outside the policy");
    site.works("leaseward config policy lb keys=app/");
    site.until("leaseward config monitor lb -o json | grep keys:app/").await;
    for write in ["put lb b --text b", "rollback lb --to 1"] {
        site.fails(&format!("leaseward --token-file ci config {write}"), "LW0403");
    }
    for (token, query, sees) in [("ci", "", false), ("kv", "", true), ("kv", "?version=1", false)] {
        let inputs = site.works(&format!("leaseward --token-file {token} api GET /v1/configs/lb/inputs{query}"));
        assert_eq!(inputs.contains("hunter2"), sees, "{inputs}");
    }
    for (write, expected) in [
        ("--token-file kv config rollback lb --to 1", "hunter2 2"),
        ("kv put app/a next", "next 2"),
        ("config put lb @vars.toml --text n=5", "next 6"),
        ("config rollback lb --to 2", "next 2"),
    ] {
        site.works(&format!("leaseward {write}"));
        site.until(&format!("grep -x '{expected}' m1/agent/config/lb/a")).await;
    }

    // The machines keep their files, and get no later value until the version is published again.
    site.works("leaseward --token-file kv config rollback lb --to 1; leaseward token revoke kv");
    site.until("leaseward status | grep 'config lb .*must not be revoked'").await;
    site.works("leaseward kv put app/a later; grep -x 'next 2' m1/agent/config/lb/a");
    site.works("leaseward config rollback lb --to 1");
    site.until("grep -x 'later 2' m1/agent/config/lb/a").await;

    // A role that only reads keys is enough for a template, and changes none.
    site.works("leaseward token create reader --role keys-read:app/ --role publisher:lb --to reader.token");
    let reader = "leaseward --token-file reader.token";
    assert_eq!(site.works(&format!("{reader} kv get app/a")), "later");
    for command in ["kv put app/a 2", "kv rm app/a", "kv get other"] {
        site.fails(&format!("{reader} {command}"), "LW0403");
    }
    site.works(&format!("{reader} config put lb t.tmpl --text '{{{{ keys[\"app/a\"] }}}}'"));
    site.until("grep -x later m1/agent/config/lb/t").await;
}
