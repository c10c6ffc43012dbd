//! The end of a token's life: its expiry, and the departure of an administrator.

use std::time::Duration;

use leaseward::{Cluster, LostReason};
use leaseward_tests::site::Site;

const GUIDE: &str = include_str!("../../../docs/how-to/access.md");

#[tokio::test]
async fn expiring_token_is_a_problem_and_its_refusal_is_logged_and_reported() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward token create idle --role viewer --ttl 1s; leaseward cert ca --to ca.pem");
    let token = site.works("leaseward token create job --role holder: --ttl 15s | tee job.token");
    let cluster = Cluster::connect_tls(&site.peer("n1"), site.path("ca.pem"), &token).await.unwrap();
    let lease = cluster.lease("night").unwrap().ttl(Duration::from_secs(8)).acquire().await.unwrap();

    site.until("leaseward status | grep 'access token job is in use, and expire'").await;
    assert_eq!(lease.lost().await.reason, LostReason::Unauthenticated);
    assert_eq!(site.works("leaseward status | grep -c 'access token'"), "1");

    site.fails("leaseward --token-file job.token lease ls", "has expired");
    site.works("sed s/job$/guess/ job.token >guess.token");
    site.fails("leaseward --token-file guess.token lease ls", "LW0401");
    site.fails("leaseward --token-file guess.token lease ls", "LW0401");
    site.until("grep 'refused a credential' log/n1 | grep guess").await;
    let lines = site.works("grep 'refused a credential' log/n1");
    let [expired, guessed] = lines.lines().collect::<Vec<_>>()[..] else { panic!("expected two lines: {lines}") };
    assert!(expired.contains("job has expired") && guessed.contains("127.0.0.1"), "{lines}");
    assert!(!lines.contains(token.split('.').nth(1).unwrap()), "{lines}");

    site.works("leaseward token revoke job");
    site.until("leaseward status >status; ! grep 'access token' status").await;
}

#[tokio::test]
async fn checklist_shuts_out_a_former_administrator() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward token create alice --role admin --to alice.token");
    site.works(
        "export LEASEWARD_TOKEN_FILE=alice.token; leaseward token create deploy --role operator --to deploy.token
         leaseward token create spare --join --ttl 90d --to spare.token",
    );
    assert_eq!(site.works("leaseward token ls --join | grep -c '^spare .* alice$'"), "1");

    let section = GUIDE.split("\n## ").find(|section| section.starts_with("Off-board")).unwrap();
    let commands: Vec<_> = section.lines().filter_map(|line| line.trim().strip_prefix("$ ")).collect();
    let printed = site.works(&format!("exec 2>&1\n{}", commands.join("\n")));
    for expected in ["token deploy (operator), which still works", "join token spare, which enrols a voter"] {
        assert!(section.contains(expected) && printed.contains(expected), "{printed}");
    }

    site.until("leaseward status >status; ! grep 'CA rotation' status").await;
    for token in ["alice", "deploy"] {
        site.fails(&format!("leaseward --token-file {token}.token status"), "LW0401");
    }
    assert!(!site.works("leaseward token ls --join").contains("spare"));
    let (peer, flags) = (site.peer("n1"), site.flags("n2"));
    site.run(&format!("leaseward join {peer} {flags} --token-file spare.token")).unwrap_err();
}
