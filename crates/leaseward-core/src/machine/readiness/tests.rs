//! Tests probe responses, and what a draining machine waits for.

use super::*;
use crate::limits::{LOAD_BALANCER_TIMEOUT, PROBES_TO_FALL};

/// Returns a machine that is not new.
fn initialized(ports: Vec<u16>) -> Arc<Readiness> {
    let readiness = Readiness::new(ports, true, Path::new("/nowhere"));
    readiness.now().initialized = true;
    readiness
}

async fn probe(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn set_drains_the_machine_and_returns_it_to_service() {
    let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = service.local_addr().unwrap().port();
    let readiness = initialized(vec![port]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let checks = listener.local_addr().unwrap().port();
    let serving = tokio::spawn(Arc::clone(&readiness).serve(listener));
    assert_eq!(probe(checks, "").await, "ready up\n");
    assert!(probe(checks, "GET /readyz HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 200"));
    assert!(probe(checks, "OPTIONS /readyz HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 200"));

    let mut session = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut accepted, _) = service.accept().await.unwrap();
    session.shutdown().await.unwrap();
    assert_eq!(accepted.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(sessions(&[port]), 1, "a half-closed connection still counts");
    let set = SetName::new("app").unwrap();
    let leaving = tokio::spawn({
        let (readiness, set) = (Arc::clone(&readiness), set.clone());
        async move { readiness.leave(&set, Duration::from_secs(60)).await }
    });
    let drain_reported = async {
        while probe(checks, "").await != "drain\n" {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), drain_reported).await.expect("the drain is reported");
    assert!(!readiness.now().checkers.have_stopped_for(&set), "an HTTP probe from the same address counts separately");
    for _ in 0..PROBES_TO_FALL {
        assert!(probe(checks, "GET /readyz?set=app HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 503"));
        assert!(probe(checks, "GET /readyz HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 503"));
    }
    assert!(probe(checks, "GET /readyz?set=other HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 200"));
    assert!(probe(checks, "GET / HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.1 404"));
    // Once the sets are known, a mistyped name is rejected.
    readiness.has([set.clone(), SetName::new("third").unwrap()].iter());
    for (name, status) in [("app", "503"), ("third", "200"), ("other", "404")] {
        let response = probe(checks, &format!("GET /readyz?set={name} HTTP/1.0\r\n\r\n")).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{name}: {response}");
    }
    readiness.has_version(&SetName::new("other").unwrap(), false);
    assert_eq!(readiness.why_not(Some("other")), None, "it was removed");
    assert!(!leaving.is_finished(), "a session is open");
    drop((session, accepted));
    timeout(Duration::from_secs(20), leaving).await.expect("its sessions ended").unwrap();
    assert!(readiness.why_not(None).is_some(), "the machine stays drained until the set ends its drain");
    readiness.come_back(&set);
    assert_eq!(probe(checks, "").await, "ready up\n");
    serving.abort();
}

#[tokio::test]
async fn new_set_leaves_the_machine_in_service_until_it_requests_a_drain() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("introduced"), "").unwrap();
    let agent = || Readiness::new(Vec::new(), true, dir.path());
    let (readiness, old, new) = (agent(), SetName::new("old").unwrap(), SetName::new("new").unwrap());
    readiness.has([&old].into_iter());
    assert!(!readiness.lacks(&old) && readiness.why_not(None).is_some(), "it was due when the agent was started");
    readiness.come_back(&old);
    readiness.has([&old, &new].into_iter());
    assert!(readiness.lacks(&new));
    readiness.has_version(&new, false);
    let next = agent();
    let meanwhile = SetName::new("meanwhile").unwrap();
    next.has([&old, &new, &meanwhile].into_iter());
    assert!(next.lacks(&new) && !next.lacks(&old), "the next agent knows");
    assert!(next.lacks(&meanwhile), "it served while no agent ran, too");
    assert!(readiness.why_not(None).is_none() && readiness.why_not(Some("new")).is_some());
    readiness.leave(&new, Duration::ZERO).await;
    assert!(readiness.why_not(None).is_some());
    readiness.come_back(&new);
    readiness.has_version(&new, true);
    assert_eq!((readiness.why_not(None), readiness.why_not(Some("new"))), (None, None));
}

#[test]
fn missing_version_survives_an_agent_restart_and_spares_other_sets() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("introduced"), "").unwrap();
    let agent = || Readiness::new(Vec::new(), true, dir.path());
    let (readiness, app, bare) = (agent(), SetName::new("app").unwrap(), SetName::new("bare").unwrap());
    readiness.has([&app, &bare].into_iter());
    readiness.has_version(&bare, false);
    readiness.lacks(&bare);
    assert!(
        readiness.serves(&app) && !readiness.serves(&bare),
        "a load balancer that probes only the other set sends traffic"
    );
    let next = agent();
    assert!(next.why_not(None).is_some() && next.why_not(Some("bare")).is_some(), "no voter has responded");
    next.has_version(&bare, true);
    assert_eq!((next.why_not(None), agent().why_not(None)), (None, None));
}

#[test]
fn drain_survives_an_agent_restart_without_a_voter() {
    let dir = tempfile::tempdir().unwrap();
    let agent = || Readiness::new(Vec::new(), true, dir.path());
    std::fs::write(dir.path().join("introduced"), "").unwrap();
    assert_eq!(agent().why_not(None), None);
    agent().set_drained(true);
    assert!(agent().why_not(None).is_some());
    agent().set_drained(false);
    assert_eq!(agent().why_not(None), None);
}

#[tokio::test(start_paused = true)]
async fn new_machine_is_ready_once_it_has_its_sets() {
    let dir = tempfile::tempdir().unwrap();
    let agent = || Readiness::new(Vec::new(), true, dir.path());
    let (readiness, set) = (agent(), SetName::new("app").unwrap());
    assert!(readiness.why_not(None).is_some_and(|reason| reason.contains("is new")));
    readiness.has(std::iter::once(&set));
    assert!(readiness.why_not(None).is_some(), "a set may still request a drain");
    readiness.leave(&set, Duration::ZERO).await;
    sleep(SETS_DRAIN_TIMEOUT * 2).await;
    assert!(readiness.why_not(None).is_some_and(|reason| reason.contains("app")));
    assert!(agent().why_not(None).is_some(), "the machine is still new after a restart");
    readiness.come_back(&set);
    assert_eq!(readiness.probe_result(None), None);
    assert_eq!(agent().why_not(None), None, "the next agent may be started in an outage");

    // An earlier release left no marker.
    std::fs::remove_file(dir.path().join("introduced")).unwrap();
    assert!(agent().why_not(None).is_some());
    std::fs::create_dir_all(dir.path().join("sync/sets/app")).unwrap();
    assert!(agent().why_not(None).is_some(), "the first version was in transit");
    std::fs::write(dir.path().join("sync/sets/app/1-00.tree"), "").unwrap();
    assert_eq!(agent().why_not(None), None);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_a_bounded_time_for_each_load_balancer() {
    let readiness = initialized(vec![1]);
    readiness.now().checkers.record(Checker::Agent([127, 0, 0, 1].into()), false);
    let set = SetName::new("app").unwrap();
    let began = Instant::now();
    // A load balancer that has not seen the drain is awaited until the time limit.
    readiness.leave(&set, LOAD_BALANCER_TIMEOUT / 2).await;
    assert_eq!(began.elapsed(), LOAD_BALANCER_TIMEOUT / 2);
    // Without probes, no load balancer is known to have seen the drain.
    readiness.leave(&set, LOAD_BALANCER_TIMEOUT * 2).await;
    assert_eq!(began.elapsed(), LOAD_BALANCER_TIMEOUT / 2 + LOAD_BALANCER_TIMEOUT * 2);
    readiness.now().checkers.record(Checker::Agent([127, 0, 0, 1].into()), true);
    let began = Instant::now();
    readiness.leave(&set, LOAD_BALANCER_TIMEOUT).await;
    assert!(began.elapsed() < LOAD_BALANCER_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn hand_over_leaves_load_balancers_until_the_next_agent() {
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("introduced"), "").unwrap();
    let readiness = Readiness::new(Vec::new(), true, data.path());
    readiness.shut_down().await;
    assert_eq!(readiness.why_not(None).as_deref(), Some("the machine is shutting down"));
    assert_eq!(Readiness::new(Vec::new(), true, data.path()).why_not(None), None);
}
