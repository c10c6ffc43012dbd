//! Applies thousands of random entries to a few objects, and checks the invariants after each.

use std::collections::BTreeMap;

use leaseward_state::lease::LeaseCommand;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{
    Applied, ClusterMillis, Command, Entry, Event, FencingToken, LeaseName, Reply, Request, RequestKey, ServerName,
    State, Term, UnixMillis,
};

use crate::walk_commands::{Rng, command};

const STEPS: u64 = 1_500;

/// The state as an observer reconstructs it from the events alone.
#[derive(Default)]
struct Observer {
    newest: BTreeMap<LeaseName, FencingToken>,
    held: BTreeMap<LeaseName, FencingToken>,
    unfenced: BTreeMap<ServerName, FencingToken>,
}

impl Observer {
    fn observe(&mut self, event: &Event) {
        match event {
            Event::LeaseGranted { lease, token, .. } => {
                assert_eq!(self.held.insert(lease.clone(), *token), None, "{lease} has two holders");
                let before = self.newest.insert(lease.clone(), *token);
                assert!(before.is_none_or(|before| before < *token), "rule R7: {lease}: {before:?} then {token}");
            }
            Event::LeaseEnded { lease, token, .. } => {
                assert_eq!(self.held.remove(lease), Some(*token), "{lease} ended under another token");
            }
            Event::ServerExpired { server, token, .. } => {
                self.unfenced.insert(server.clone(), *token);
            }
            Event::ServerFenced { server, .. } => {
                self.unfenced.remove(server);
            }
            Event::ServerAssigned { server, fence, .. } => {
                let open = self.unfenced.remove(server);
                assert!(open.is_none() || fence.is_some(), "{server} was placed and its last instance may run");
            }
            _ => {}
        }
    }
}

fn check_refusal(state_before: &State, state: &State, applied: &Applied, touched: &[RecordKey]) {
    if !matches!(applied.reply, Reply::Refused(_)) {
        return;
    }
    assert!(applied.events.is_empty(), "a refusal with effects: {applied:?}");
    for key in touched {
        let harmless = matches!(key, RecordKey::Meta | RecordKey::Answer(_));
        assert!(harmless || state_before.record(key) == state.record(key), "a refusal changed {key:?}");
    }
}

fn entry(state: &State, term: Term, clock: u64, request: Request) -> Entry {
    Entry { revision: state.revision().next(), term, at: UnixMillis(clock), elapsed: ClusterMillis(clock), request }
}

fn walk(seed: u64) {
    let mut rng = Rng::new(seed);
    // Every fourth walk replays the rules of an earlier level, as a node does with a stored log.
    let mut state = if seed % 4 == 2 { State::at_level(15 + (seed as u32 / 4 * 15) % 16) } else { State::default() };
    let mut replica = state.clone();
    let mut store: BTreeMap<RecordKey, Record> = BTreeMap::new();
    let mut observer = Observer::default();
    let mut term = Term(1);
    let mut clock = 0;
    for step in 0..STEPS {
        if rng.below(40) == 0 {
            term.0 += 1;
        }
        clock += rng.below(3_000);
        if seed % 4 == 3 && step == STEPS / 2 {
            // Skips `State::restored`, so that the observer and the store stay valid.
            state.apply(&entry(&state, term, clock, Command::from(LeaseCommand::SetMaxTtl { ttl_ms: 20_000 }).into()));
            state.begin_restore_wait();
            (replica, store) = (state.clone(), state.records().collect());
        }
        let key = (rng.below(3) == 0).then(|| RequestKey { client: 1, sequence: rng.below(step / 2 + 1) });
        let request = Request { key, named: rng.below(4) == 0, command: command(&mut rng, &state, term) };
        let entry = entry(&state, term, clock, request);
        let before = state.clone();

        let applied = state.apply(&entry);
        assert_eq!(replica.apply(&entry), applied, "the replicas diverged");
        state.check_invariants().unwrap_or_else(|reason| panic!("{reason} after {entry:?}"));
        applied.events.iter().for_each(|event| observer.observe(event));
        let to_client = |event: &Event| matches!(event, Event::LeaseGranted { lease, .. } if lease.server().is_none());
        assert!(state.restore_wait().is_none() || !applied.events.iter().any(to_client), "a grant during the wait");
        let touched: Vec<_> = state.take_touched().into_iter().collect();
        check_refusal(&before, &state, &applied, &touched);
        for key in touched {
            match state.record(&key) {
                Some(record) => store.insert(key, record),
                None => store.remove(&key),
            };
        }
        if step % 29 == 0 || step + 1 == STEPS {
            let records: BTreeMap<_, _> = state.records().collect();
            assert!(store == records, "a changed record was not marked as touched");
            // The replica restarts periodically.
            replica = State::restore(replica.records().collect::<Vec<_>>()).expect("the state is consistent");
            assert!(replica.records().eq(state.records()), "restored records differ");
            let restored = state.restored(UnixMillis(clock)).expect("it was never restored");
            restored.check_invariants().unwrap_or_else(|reason| panic!("{reason} after a restore at step {step}"));
            assert!(
                State::restore(restored.records().collect::<Vec<_>>())
                    .expect("the state is consistent")
                    .records()
                    .eq(restored.records())
            );
        }
    }
    let granted = observer.newest.len();
    assert!(granted > 3, "seed {seed} granted too few leases: {granted}");
}

#[test]
fn random_commands_preserve_the_invariants() {
    for seed in 0..if std::env::var_os("LEASEWARD_SLOW").is_some() { 100 } else { 8 } {
        if std::panic::catch_unwind(|| walk(seed)).is_err() {
            panic!("seed {seed}");
        }
    }
}
