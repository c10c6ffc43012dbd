//! Runs one test body against both leasing backends.

/// Turns `async fn NAME(base: Plan)` into the tests `NAME::raft`, with three voters, and `NAME::postgres`, with two
/// voters and a database of its own. Either cluster survives the loss of one voter.
///
/// With `slow_on_postgres`, only the slow suite runs the second test. Use it if the backend only carries the writes of
/// the feature under test.
macro_rules! on_both_backends {
    ($name:ident) => {
        on_both_backends!(@tests $name, true);
    };
    ($name:ident, slow_on_postgres) => {
        on_both_backends!(@tests $name, leaseward_tests::is_slow_run());
    };
    (@tests $name:ident, $runs_on_postgres:expr) => {
        mod $name {
            use leaseward_tests::Plan;
            use leaseward_tests::postgres::Postgres;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn raft() {
                super::$name(Plan::default()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn postgres() {
                let runs = $runs_on_postgres;
                if !runs {
                    return leaseward_test_support::left_out!("the Raft test covers this; set LEASEWARD_SLOW=1");
                }
                let Some(postgres) = Postgres::new().await else { return };
                super::$name(Plan { voters: 2, leasing: Some(postgres.leasing()), ..Plan::default() }).await;
            }
        }
    };
}

pub(crate) use on_both_backends;
