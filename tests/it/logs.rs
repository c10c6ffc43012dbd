//! What the daemon logs.

use leaseward_tests::{Lab, Plan};

mod timed {
    use super::*;

    #[tokio::test]
    async fn healthy_start_logs_no_warning() {
        let lab = Lab::start(Plan { machines: 2, ..Plan::default() }).await;
        lab.works(&["lease", "acquire", "job"]);
        for name in ["n1", "n2", "n3", "m1", "m2"] {
            let log = std::fs::read_to_string(lab.dir().join(format!("log/{name}.log"))).expect("it has a log");
            assert!(log.contains(" INFO "), "{name}: {log}");
            assert_eq!(log.lines().find(|line| line.contains(" WARN ") || line.contains(" ERROR ")), None, "{name}");
        }
    }
}
