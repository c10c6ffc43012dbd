//! The sent form of a [`SetOrder`]. The machine's labels replace the `members` of the policy, for which an agent has no
//! use, and a marker among them says so.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::stored_as::stored_as;
use crate::config::spec::SetSpec;
use crate::machine::poll::{SetOrder, VersionOrder};

/// Its value is empty.
const LABELS: &str = "leaseward=labels";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename = "SetOrder")]
struct Sent {
    live: Option<VersionOrder>,
    staged: Option<VersionOrder>,
    attempt: u64,
    spec: Arc<SetSpec>,
}

fn is_marked(spec: &SetSpec) -> bool {
    spec.members.get(LABELS).is_some_and(String::is_empty)
}

fn lift(Sent { live, staged, attempt, mut spec }: Sent) -> SetOrder {
    let labels = is_marked(&spec).then(|| {
        let mut labels = std::mem::take(&mut Arc::make_mut(&mut spec).members);
        labels.remove(LABELS);
        labels
    });
    SetOrder { live, staged, attempt, spec, labels, directory: None }
}

fn lower(order: &SetOrder) -> Sent {
    let SetOrder { live, staged, attempt, mut spec, labels, directory: _ } = order.clone();
    if let Some(mut labels) = labels {
        labels.insert(LABELS.to_owned(), String::new());
        Arc::make_mut(&mut spec).members = labels;
    } else if is_marked(&spec) {
        // A selector must not be read as the machine's labels.
        Arc::make_mut(&mut spec).members.remove(LABELS);
    }
    Sent { live, staged, attempt, spec }
}

stored_as!(SetOrder => Sent);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn look_alike() -> impl Strategy<Value = BTreeMap<String, String>> {
        prop::collection::btree_map("leaseward=labels|leaseward=labels2|leaseward|zone", "a?", 0..4)
    }

    fn sent(members: BTreeMap<String, String>) -> Sent {
        Sent { live: None, staged: None, attempt: 1, spec: Arc::new(SetSpec { members, ..SetSpec::default() }) }
    }

    proptest! {
        #[test]
        fn sent_order_round_trips(members in look_alike()) {
            let sent = sent(members);
            prop_assert_eq!(lower(&lift(sent.clone())), sent);
        }

        #[test]
        fn selector_never_reads_as_labels(members in look_alike()) {
            let order = SetOrder { live: None, staged: None, attempt: 1, spec: sent(members).spec, labels: None, directory: None };
            prop_assert_eq!(lift(lower(&order)).labels, None);
        }
    }

    #[test]
    fn released_marker_carries_the_labels() {
        let zone = ("zone".to_owned(), "a".to_owned());
        let order = lift(sent([zone.clone(), ("leaseward=labels".to_owned(), String::new())].into()));
        assert_eq!(order.labels, Some([zone].into()));
    }
}
