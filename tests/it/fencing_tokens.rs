//! Fencing tokens at the resources that check them: a SQL table as in the manual, and Leaseward's own keys.

use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;

const GUIDE: &str = include_str!("../../docs/how-to/leases.md");

#[tokio::test]
async fn manuals_update_refuses_only_earlier_tokens() {
    let Some(postgres) = Postgres::new().await else { return };
    let blocks: Vec<_> = GUIDE.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let [create, update] = blocks[..] else { panic!("the guide has two SQL blocks: {blocks:?}") };
    postgres.sql(&format!("{create} INSERT INTO report (id) VALUES (1)")).await;

    // The last token is one from after a restore.
    let client = postgres.connect().await.expect("the server runs");
    for (token, rows) in [(9_i64, 1), (9, 1), (10, 1), (9, 0), (281_474_976_710_705, 1), (10, 0)] {
        assert_eq!(
            client.execute(update, &[&token.to_string(), &token]).await.expect("it runs"),
            rows,
            "token {token}"
        );
    }
    assert_eq!(postgres.sql("SELECT body FROM report").await, "281474976710705");
}

#[tokio::test]
async fn keys_are_written_and_deleted_only_under_the_current_token() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward cert ca --to ca.pem; leaseward token create app --role keys:/app/ --to app.token");
    let acquire = || site.works("leaseward lease acquire job --ttl 5m -o field=.token");
    let stale = acquire();
    site.works(&format!("leaseward lease release job --token {stale}; leaseward kv put /app/a old"));
    let current = acquire();

    let send = |token: &str, method: &str, route: &str, more: &str| {
        let body = if method == "PUT" { r#"-H 'Content-Type: application/json' -d '{"value": "new"}'"# } else { "" };
        site.works(&format!(
            "curl -s --cacert ca.pem --oauth2-bearer $(cat app.token) -H 'Leaseward-Fence: job;{token}' {more} \
             -X {method} {body} 'https://{}/v1/kv/{route}'",
            site.api("n1")
        ))
    };
    for (method, route) in [("PUT", "key?key=/app/a"), ("DELETE", "key?key=/app/a"), ("DELETE", "keys?prefix=/app/")] {
        site.works("leaseward kv put /app/a old");
        assert!(send(&stale, method, route, "").contains("LW0203"), "{method} {route}");
        assert_eq!(site.works("leaseward kv get /app/a"), "old");
        assert!(send(&current, method, route, "").contains(r#""changed":true"#), "{method} {route}");
    }

    // A fence replaces neither the precondition nor the role, and the write is audited.
    assert!(send(&current, "PUT", "key?key=/app/a", "-H 'If-Match: \"v1\"'").contains("LW0412"));
    assert!(send(&current, "PUT", "key?key=/other", "").contains("LW0403"));
    site.until("grep token:app n1/audit.log | grep delete_prefix").await;
}
