//! Runs one test body against both leasing backends.

/// Turns `async fn NAME(base: Plan)` into the tests `NAME::raft`, with three voters, and `NAME::postgres`, with two
/// voters and a database of its own. Either cluster survives the loss of one voter.
macro_rules! on_both_backends {
    ($name:ident) => {
        mod $name {
            use leaseward_tests::Plan;
            use leaseward_tests::postgres::Postgres;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn raft() {
                super::$name(Plan::default()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn postgres() {
                let Some(postgres) = Postgres::new().await else { return };
                super::$name(Plan { voters: 2, leasing: Some(postgres.leasing()), ..Plan::default() }).await;
            }
        }
    };
}

pub(crate) use on_both_backends;
