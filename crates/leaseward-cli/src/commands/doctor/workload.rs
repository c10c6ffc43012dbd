//! Collects server specs and config policies from files and the cluster, and checks those that apply to this machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_http::inherited_timeouts;
use leaseward_http::model::{
    ConfigSetList, KeyPolicy, KvStatus, LabelReport, LayoutMode, MachineList, Policy, Problem, ServerFile, ServerList,
    SetPolicy, StatusReport,
};
use leaseward_machine::check_unit;
use leaseward_machine::doctor::checkup::{Finding, State, bad, ok};
use leaseward_machine::doctor::{directory, host, program, server};
use leaseward_state::Code;
use leaseward_state::server::{FenceLevel, Hook, HookStep, InheritedTimeouts, ServerSpec};
use leaseward_state::text::HIDDEN;
use leaseward_sync::Owners;
use rustix::thread::CapabilitySet;

use super::{fence_hook, node, run_with_timeout};
use crate::api::Api;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::settings::{Role, Settings};

/// The servers and config sets to check, by name.
#[derive(Default)]
pub(super) struct Workload {
    servers: BTreeMap<String, (ServerSpec, Option<Unit>, Source)>,
    sets: BTreeMap<String, (SetPolicy, Source)>,
    /// The cluster's candidates for servers that list none.
    candidates: Vec<String>,
    /// The addresses of the cluster's machines, by name.
    addresses: BTreeMap<String, String>,
    /// The cluster's overrides of this machine's labels.
    labels: Option<LabelReport>,
    /// The most bytes of keys and their history that the cluster allows.
    key_bytes: Option<u64>,
}

/// A server's unit, with the timeouts that the spec leaves to it.
type Unit = (String, InheritedTimeouts);

fn unit_of(file: &ServerFile) -> Option<Unit> {
    Some((file.unit.clone()?, inherited_timeouts(file)))
}

/// A file is always checked. An object of the cluster is checked only if it can come to this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    File,
    Cluster,
}

fn invalid(origin: impl std::fmt::Display, problem: &Problem) -> Diagnostic {
    let diagnostic = Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail));
    if problem.hint.is_empty() { diagnostic } else { diagnostic.hint(&problem.hint) }
}

impl Workload {
    /// Reads server specs and config policies. A policy is for the set that its file is named after.
    pub(super) fn read(specs: &[PathBuf], policies: &[PathBuf]) -> Result<Self, Diagnostic> {
        let mut workload = Self::default();
        let duplicate = |name: &str| {
            Diagnostic::new(Code::BadValue, format!("two files define `{name}`")).hint("check them in separate runs")
        };
        for path in specs {
            let (name, file) = crate::server::commands::open(path)?;
            let spec = file.to_spec().map_err(|problem| invalid(path.display(), &problem))?;
            if workload.servers.insert(name.clone(), (spec, unit_of(&file), Source::File)).is_some() {
                return Err(duplicate(&name));
            }
        }
        for path in policies {
            let text = leaseward_os::read_text(path).map_err(|error| {
                Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display()))
                    .hint("pass a config policy file to --policy")
            })?;
            let policy = SetPolicy::from_toml(&text).map_err(|problem| invalid(path.display(), &problem))?;
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if workload.sets.insert(name.clone(), (policy, Source::File)).is_some() {
                return Err(duplicate(&name));
            }
        }
        Ok(workload)
    }

    /// Compares clocks, and adds the cluster's objects, except those that a file defines. An unreachable cluster is a
    /// failure only if it is `required`. A missing token never is, because members have none.
    pub(super) async fn add_cluster(&mut self, api: &Api, settings: Option<&Settings>, required: bool) -> Vec<Finding> {
        let clocks = api.clocks().await.into_iter();
        let mut findings: Vec<_> =
            clocks.map(|node| host::clock_offset(&node.address, node.request, node.date)).collect();
        if let Err(error) = self.fetch(api, &mut findings).await {
            let denied = error.code == Code::Unauthenticated || error.code == Code::PermissionDenied;
            let state = if required && !denied { State::Failed } else { State::Warning };
            let flag = if denied { "--token-file" } else { "a voter's address with --addr" };
            let fact = format!("its servers and config sets were not checked: {}", error.message());
            findings.push(bad("cluster", state, fact, &format!("pass {flag}, or files with -f and --policy")));
        } else if let Some(route) = settings.and_then(|settings| Route::machine(&settings.node.name).ok()) {
            // A machine that has not joined yet has no overrides.
            self.labels = api.get(route.then("labels")).await.ok();
            findings.extend(mounts_without_lease(api, settings.map(|settings| &settings.node.name)).await);
        }
        findings
    }

    async fn fetch(&mut self, api: &Api, findings: &mut Vec<Finding>) -> Result<(), Diagnostic> {
        let servers: ServerList = api.list("/v1/servers").await?;
        let sets: ConfigSetList = api.list("/v1/configs").await?;
        self.candidates = api.get::<Policy>("/v1/policy").await?.candidates;
        let machines: MachineList = api.list("/v1/machines").await?;
        self.addresses = machines.items.into_iter().map(|machine| (machine.name, machine.address)).collect();
        // The caller may lack the right to read about keys.
        let keys = api.get::<KvStatus>("/v1/kv").await.ok().zip(api.get::<KeyPolicy>("/v1/policy/keys").await.ok());
        self.key_bytes = keys.map(|(status, policy)| status.quota_bytes + policy.effective_bytes);
        findings.push(ok("cluster", format!("servers: {}, config sets: {}", servers.items.len(), sets.items.len())));
        for server in servers.items {
            match server.spec.to_stored() {
                Ok(spec) => {
                    self.servers.entry(server.name).or_insert((spec, unit_of(&server.spec), Source::Cluster));
                }
                // The library accepts specs that a spec file cannot express.
                Err(problem) => {
                    let fact = format!("server/{} was not checked: {}", server.name, problem.detail);
                    findings.push(bad("cluster", State::Warning, fact, "pass a valid spec for it with -f"));
                }
            }
        }
        for set in sets.items {
            self.sets.entry(set.name).or_insert((set.policy, Source::Cluster));
        }
        Ok(())
    }

    /// Checks the `[machine]` settings and every object, each within `limit`. Without settings, the machine's name and
    /// labels are unknown, so every object applies.
    pub(super) async fn check(self, settings: Option<&Settings>, limit: Duration) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(settings) = settings.filter(|settings| settings.is_machine()).cloned() {
            let set_names: Vec<_> = self.sets.keys().cloned().collect();
            let checks = move || {
                let targets = node::targets(&settings, |set| set_names.iter().any(|name| name == set));
                [node::agent(&settings), host::interfaces(&settings.machine.interfaces), targets].concat()
            };
            findings.extend(run_with_timeout(limit, checks).await);
        }

        if let Some(settings) = settings.filter(|settings| settings.node.role != Role::Member) {
            let (data, key_bytes) = (settings.node.data.clone(), self.key_bytes);
            findings.extend(run_with_timeout(limit, move || Vec::from_iter(node::disk_size(&data, key_bytes))).await);
        }

        // Labels that were changed in the cluster override the labels in the settings.
        let mut local_labels = settings.map(|settings| settings.machine.labels.clone()).unwrap_or_default();
        if let Some(labels) = self.labels {
            local_labels.retain(|key, _| !labels.removed.contains(key));
            local_labels.extend(labels.overrides);
        }
        let matches = |labels: &BTreeMap<String, String>| {
            settings.is_none_or(|settings| {
                settings.is_machine() && labels.iter().all(|(key, value)| local_labels.get(key) == Some(value))
            })
        };

        let effective = settings.cloned().unwrap_or_default();
        let (level, may_lead) = (node::fence_level(&effective), effective.node.role != Role::Member);
        for (name, (mut spec, unit, source)) in self.servers {
            // A placeholder is no `PATH` in which to search for commands.
            spec.environment.retain(|_, value| value != HIDDEN);
            let spec_candidates: Vec<_> = spec.candidates.iter().map(ToString::to_string).collect();
            let candidates = if spec_candidates.is_empty() { &self.candidates } else { &spec_candidates };
            let is_listed = candidates.contains(&effective.node.name);
            let is_candidate = matches(&spec.labels) && (is_listed || candidates.is_empty() || settings.is_none());
            let (is_file, interfaces) = (source == Source::File, effective.machine.interfaces.clone());

            // The leader runs the fence hook, so a node that may lead needs it even if it is not a candidate.
            let hook = spec.hooks.get(&HookStep::Fence).filter(|_| may_lead).cloned();
            let targets =
                if candidates.is_empty() { self.addresses.keys().collect() } else { Vec::from_iter(candidates) };
            let targets = targets.into_iter().filter(|machine| **machine != effective.node.name);
            let targets = targets.map(|machine| (&**machine, self.addresses.get(machine).map_or("", String::as_str)));

            let checks = move || match is_file || is_candidate {
                true => check_server(&spec, unit.as_ref(), level, is_file || is_listed, &interfaces),
                false => Vec::new(),
            };
            let mut found = run_with_timeout(limit, checks).await;
            if let Some(hook) = hook {
                found.extend(fence_hook::check(&name, hook, targets.collect(), limit).await);
            }
            findings.extend(found.into_iter().map(|finding| finding.about(format!("server/{name}"))));
        }

        for (name, (policy, source)) in self.sets {
            if source == Source::File || matches(&policy.members) {
                let target = settings.map(|settings| node::target_dir(settings, &name, policy.directory.as_deref()));
                let checked = run_with_timeout(limit, move || check_set(&policy, target)).await;
                findings.extend(checked.into_iter().map(|finding| finding.about(format!("config/{name}"))));
            }
        }
        findings
    }
}

/// Returns this machine's mounts without the lease. Only the cluster knows whether other machines share a disk.
async fn mounts_without_lease(api: &Api, machine: Option<&String>) -> Vec<Finding> {
    let problems = api.get::<StatusReport>("/v1/cluster").await.map(|status| status.problems).unwrap_or_default();
    let local_problems = problems
        .into_iter()
        .filter(|problem| problem.kind == "mount_without_lease" && problem.place.as_ref() == machine);
    local_problems
        .map(|problem| bad("storage", State::Failed, problem.text, "unmount it, and remove whatever mounts it"))
        .collect()
}

/// The planner avoids a machine whose fence level is too low, so that fails only for a server that is `expected` here.
fn check_server(
    spec: &ServerSpec,
    unit: Option<&Unit>,
    level: FenceLevel,
    expected: bool,
    interfaces: &BTreeMap<String, String>,
) -> Vec<Finding> {
    let fence = server::fence(spec, level);
    if fence.state != State::Ok && !expected {
        return vec![fence.at_most(State::Warning)];
    }
    // Without `candidates`, every machine is one, and most need not have the unit.
    let worst = if expected { State::Failed } else { State::Warning };
    let unit_findings = unit.into_iter().flat_map(|(unit, inherited)| check_unit(unit, spec, *inherited));
    let unit_findings = unit_findings.map(|finding| finding.at_most(worst)).collect();
    [vec![fence], unit_findings, server::check(spec, interfaces)].concat()
}

fn check_set(policy: &SetPolicy, target: Option<PathBuf>) -> Vec<Finding> {
    const TREE: &str = "{tree}";
    let mut findings = Vec::from_iter(target.as_deref().map(|target| match policy.layout {
        LayoutMode::Tree => directory::tree_target(target),
        LayoutMode::Files => directory::writable("config target", target, "machine.targets"),
    }));

    // A script inside the set arrives with the set.
    let is_in_set = |program: &String| {
        program.contains(TREE)
            || target.as_ref().is_some_and(|target| std::path::Path::new(program).starts_with(target))
    };
    for (step, hook) in [("check", &policy.check), ("reload", &policy.reload)] {
        // A server's reload runs only where that server does, with its PATH and mounts.
        let Some(hook) = hook.as_ref().map(Hook::from).filter(|hook| hook.server.is_none()) else { continue };
        if !hook.command.first().is_some_and(is_in_set) {
            findings.push(program::check("hook", &hook.command).about(step));
        }
        if let Some(user) = hook.user.filter(|user| Owners::find(user).is_err()) {
            let fact = format!("user {user} does not exist");
            findings.push(bad("user", State::Failed, fact, "create the user, or correct `user`").about(step));
        }
    }

    if policy.check.as_ref().is_some_and(|hook| !hook.command.iter().any(|word| word.contains(TREE) || word == HIDDEN))
    {
        findings.push(host::privileges(&format!("a check hook without {TREE}"), CapabilitySet::SYS_ADMIN));
    }

    if let Some(owner) = &policy.owner {
        let euid = rustix::process::geteuid().as_raw();
        findings.push(match Owners::find(owner) {
            Ok(owners) if owners.users().all(|user| user == euid) => ok("user", format!("owner {owner}")),
            Ok(_) => host::privileges(&format!("owner {owner}"), CapabilitySet::CHOWN),
            Err(error) => bad("user", State::Failed, error.to_string(), "create the user or group, or correct `owner`"),
        });
    }
    findings
}
