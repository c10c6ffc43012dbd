//! Makes programs load the files after a switch: by the set's reload, and by a restart of each server whose `env_file`
//! has changed.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use leaseward_state::config::SetStep;
use leaseward_state::limits::HOOK_MS_MAX;
use leaseward_state::server::Hook;
use leaseward_state::{Failure, ServerName};
use tokio::runtime::Handle;

use super::SetTask;
use crate::member::WantedSet;
use crate::member::hooks::Run;
use crate::member::prepare::{Member, environment};
use crate::member::servers::{Patience, Reloaded, ServerReload, Switch};

/// What a blocking job needs to load a set's files.
pub(super) struct Loader {
    pub(super) member: Member,
    pub(super) patience: Patience,
    /// The first server that was restarted for its variables.
    pub(super) restarted: Arc<OnceLock<ServerName>>,
}

impl SetTask {
    pub(super) fn loader(&self, want: &WantedSet) -> Loader {
        let patience = Patience { wanted: self.wanted.clone(), set: self.set.clone(), live: want.live };
        Loader { member: self.member(want), patience, restarted: Arc::default() }
    }

    /// Returns the servers that a switch may reload or restart.
    pub(super) async fn users(&self, want: &WantedSet) -> Vec<ServerName> {
        let mut users = self.servers.with_env_file_in(&self.dirs.target).await;
        let named = want.spec.reload.as_ref().and_then(|hook| hook.server.clone());
        users.extend(named.filter(|named| !users.contains(named)));
        users
    }

    /// Returns whether a switch needs anything but the files.
    pub(super) async fn reloads(&self, want: &WantedSet) -> bool {
        want.spec.reload.is_some() || !self.users(want).await.is_empty()
    }
}

impl Loader {
    /// Loads the files at `target`, and returns the servers that they concern. Blocks.
    pub(super) fn load(
        &self,
        target: &Path,
        (version, before): (u64, u64),
        switch: Switch,
    ) -> Result<Vec<ServerName>, Failure> {
        let Member { set, spec, servers, running, state_dir, .. } = &self.member;
        let runtime = Handle::current();
        // Ask after the switch, because a server may have started just before it.
        let with_env_file = runtime.block_on(servers.with_env_file_in(target));
        let request = |server: &ServerName| ServerReload {
            server: server.clone(),
            hook: None,
            has_env_file: with_env_file.contains(server),
            environment: std::collections::BTreeMap::new(),
            switch,
            patience: self.patience.clone(),
        };

        // The hook comes first, because it may prepare what a restarted server needs.
        let mut outcomes = Vec::new();
        if let Some(hook) = &spec.reload {
            let (environment, is_secret) = (environment(set, version, before), spec.key.is_some());
            let run = Run { hook, environment, target, tree: target, state_dir, is_secret };
            let _running = running.begin(SetStep::Reload, hook);
            match &hook.server {
                Some(server) => outcomes.push((server, run.reload_server(&**servers, request(server))?)),
                None => run.run_to_end()?,
            }
        }

        let named = spec.reload.as_ref().and_then(|hook| hook.server.as_ref());
        for server in with_env_file.iter().filter(|server| Some(*server) != named) {
            let restart = restart_of(server);
            let _running = running.begin(SetStep::Reload, &restart);
            let reloaded = runtime.block_on(servers.reload(request(server)));
            outcomes.push((server, reloaded.map_err(|why| why.without_output().context(&restart))?));
        }

        if let Some((server, _)) = outcomes.iter().find(|(_, outcome)| *outcome == Reloaded::Variables) {
            self.restarted.get_or_init(|| (*server).clone());
        }
        outcomes.retain(|(_, outcome)| *outcome != Reloaded::Unconcerned);
        Ok(outcomes.into_iter().map(|(server, _)| server.clone()).collect())
    }
}

/// Returns the hook that stands for the restart of a server whose `env_file` has changed.
pub(super) fn restart_of(server: &ServerName) -> Hook {
    Hook { server: Some(server.clone()), restart: true, ..Hook::new(Vec::new(), HOOK_MS_MAX) }
}
