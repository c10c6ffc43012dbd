//! Names the readers that lose access to secrets when an upgrade is finished.

use leaseward_raft::Replica;
use leaseward_state::State;
use leaseward_state::access::Permission;
use leaseward_state::notify::Problem;

use super::kinds;

const LOST: &str = "logs, hook output, private config files, and the variables and arguments in specs";

pub(super) fn find(replica: &Replica, state: &State) -> Vec<Problem> {
    let has_secrets =
        state.servers().next().is_some() || state.sets().next().is_some() || state.timers().next().is_some();
    let has_other_users = !replica.requires_tls() && !replica.trusts_local_users();
    let users = (!state.restricts_reads() && has_secrets && has_other_users).then(|| {
        let text = format!(
            "after the upgrade, local users other than root and the agent's no longer read {LOST}; if one needs them, \
             use sudo or a token with the role operator"
        );
        kinds::DEFAULT_CHANGES.of_cluster("local-users", text, "leaseward token create --help")
    });
    users.into_iter().chain(tokens(state)).collect()
}

fn tokens(state: &State) -> impl Iterator<Item = Problem> {
    let tokens = state.access().tokens.iter().filter(|_| !state.restricts_reads());
    tokens.filter(|(_, token)| token.may(&Permission::Look) && !token.may(&Permission::Operate)).map(|(name, _)| {
        let text = format!(
            "after the upgrade, token {name} no longer reads {LOST}; if its program needs them, give it a token with \
             publisher:SET for a set's files, or operator for the rest"
        );
        kinds::DEFAULT_CHANGES.of("token", name, text).on("reads").then("leaseward token ls")
    })
}
