//! Tests templates that read the cluster, with a cluster in memory.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_state::config::{
    InputReads, InputsView, KeysFault, MachineInput, PlacedInput, SyncState, TemplateInputs,
};
use leaseward_state::{Revision, SetName};
use leaseward_sync::member::{InputSource, InputsError, Member, Polling};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::fixture::*;
use super::script;

const KEY_BYTES_MAX: usize = 1000;

#[derive(Debug, Default)]
struct Cluster {
    /// The values, and whether the member is cut off.
    state: watch::Sender<(TemplateInputs, bool)>,
    polls: Mutex<Vec<InputReads>>,
    settle_ms: u64,
}

impl Cluster {
    fn put(&self, key: &str, value: &str) {
        self.state.send_modify(|(all, _)| drop(all.keys.insert(format!("app/{key}"), Some(value.into()))));
    }

    fn place(&self, machine: Option<&str>) {
        self.state.send_modify(|(all, _)| {
            all.servers.insert("web".into(), PlacedInput { machine: machine.map(Into::into), ..Default::default() });
            let described = |name| MachineInput { address: format!("{name}.lan"), ..Default::default() };
            all.machines.extend(machine.map(|name| (name.to_owned(), described(name))));
        });
    }

    fn cut_off(&self, is_cut_off: bool) {
        self.state.send_modify(|state| state.1 = is_cut_off);
    }
}

impl InputSource for Cluster {
    fn poll<'a>(&'a self, _: &'a SetName, _: u64, reads: &'a InputReads, seen: Option<u64>) -> Polling<'a> {
        self.polls.lock().unwrap().push(reads.clone());
        let mut state = self.state.subscribe();
        Box::pin(async move {
            loop {
                let (mut values, is_cut_off) = state.borrow_and_update().clone();
                if is_cut_off {
                    return Err(InputsError::Unavailable("cut off".into()));
                }
                values.prefixes = vec!["app/".into()];
                values.machines.retain(|name, _| reads.machines.all || reads.machines.names.contains(name));
                values.servers.retain(|name, _| reads.servers.all || reads.servers.names.contains(name));
                values
                    .keys
                    .retain(|key, _| reads.keys.contains(key) || reads.prefixes.iter().any(|p| key.starts_with(p)));
                if values.keys.values().flatten().map(String::len).sum::<usize>() > KEY_BYTES_MAX {
                    (values.keys, values.keys_fault) = ([].into(), Some(KeysFault::TooLarge(KEY_BYTES_MAX as u64)));
                }
                let mut hasher = DefaultHasher::new();
                values.hash(&mut hasher);
                if seen != Some(hasher.finish()) {
                    return Ok(InputsView {
                        revision: Revision(1),
                        fingerprint: hasher.finish(),
                        inputs: Some(values),
                        settle_ms: self.settle_ms,
                    });
                }
                state.changed().await.unwrap();
            }
        })
    }
}

async fn restart(fixture: &mut Fixture, cluster: &Arc<Cluster>) {
    fixture.stop().await;
    let (sender, reports) = mpsc::channel(1000);
    let (source, gate, wanted) = (fixture.voter.clone(), fixture.gate.clone(), fixture.wanted.subscribe());
    let member = Member::spawn(fixture.config(), wanted, source, gate, None, Some(cluster.clone()), sender);
    (fixture.member, fixture.reports) = (Some(member), reports);
}

/// Installs a template as `app/a`. The check refuses `invalid`; the reload logs the file, and refuses `fatal`.
async fn following(layout: Layout, template: &str) -> (Fixture, Arc<Cluster>) {
    following_in(Cluster::default(), layout, template).await
}

async fn following_in(cluster: Cluster, layout: Layout, template: &str) -> (Fixture, Arc<Cluster>) {
    let (mut fixture, cluster) = (Fixture::new(), Arc::new(cluster));
    cluster.put("x", "1");
    cluster.place(Some("m1"));
    restart(&mut fixture, &cluster).await;
    let log = fixture.path("reloads");
    fixture.set_policy("app", |spec| {
        (spec.templates, spec.layout, spec.drift, spec.scan_each_ms) = (true, layout, DriftRule::Repair, 2000);
        spec.check = script("! grep -q invalid {tree}/a");
        spec.reload = script(&format!("echo $(cat {{tree}}/a) >> {}; ! grep -q fatal {{tree}}/a", log.display()));
    });
    fixture.want("app", fixture.voter.publish(1, &[("a.tmpl", template), ("@vars.toml", "port = 80")]));
    fixture.applied("app", 1).await;
    (fixture, cluster)
}

/// The paused clock advances only while the member is idle.
async fn idle() {
    sleep(Duration::from_secs(3)).await;
}

const KEY: &str = "{{ keys['app/x'] | trim }}";

#[tokio::test(start_paused = true)]
async fn file_follows_a_server_and_only_what_was_read_is_polled() {
    let (mut fixture, cluster) =
        following(Layout::Tree, "{{ machines[servers.web.machine].address }}:{{ port + 1 }}").await;
    assert!(!fixture.path("app/@vars.toml").exists());
    cluster.place(None);
    sleep(Duration::from_secs(1)).await;
    cluster.place(Some("m2"));
    idle().await;
    assert_eq!(fixture.read("reloads"), "m1.lan:81\nm2.lan:81\n");
    assert!(fixture.reports.try_recv().is_err(), "the version stays applied through a move");
    let mut read = InputReads::default();
    (read.servers.names, read.machines.names) = (["web".into()].into(), ["m2".into()].into());
    assert_eq!(cluster.polls.lock().unwrap().last(), Some(&read));

    cluster.place(None);
    let reason = fixture.rejected(1).await;
    assert!(reason.contains("servers.web.machine has no value"), "{reason}");
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until_file("app/a", "m2.lan:81").await;
    cluster.place(Some("m3"));
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "m3.lan:81");
}

#[tokio::test(start_paused = true)]
async fn settle_debounces_changes_with_a_bounded_delay() {
    let (fixture, cluster) = following_in(Cluster { settle_ms: 2_000, ..Cluster::default() }, Layout::Tree, KEY).await;
    let change_each_second = async |values: std::ops::Range<u32>| {
        for value in values {
            cluster.put("x", &value.to_string());
            sleep(Duration::from_secs(1)).await;
        }
    };
    change_each_second(2..6).await;
    assert_eq!(fixture.read("reloads"), "1\n");
    idle().await;
    assert_eq!(fixture.read("reloads"), "1\n5\n");

    change_each_second(10..30).await;
    assert_eq!(fixture.read("reloads").lines().count(), 4, "one render in 8 s");
    idle().await;
    assert_eq!(fixture.read("app/a"), "29");
}

#[tokio::test(start_paused = true)]
async fn template_that_reads_only_variables_sends_no_poll() {
    let (fixture, cluster) = following(Layout::Tree, "{{ vars.port }}").await;
    idle().await;
    assert_eq!((fixture.read("app/a").as_str(), cluster.polls.lock().unwrap().len()), ("80", 0));
}

#[tokio::test(start_paused = true)]
async fn changes_are_coalesced_and_an_equal_result_reloads_nothing() {
    let (fixture, cluster) = following(Layout::Tree, KEY).await;
    cluster.put("x", " 1 ");
    idle().await;
    assert_eq!(fixture.read("reloads"), "1\n");
    for value in 2..=200 {
        cluster.put("x", &value.to_string());
        sleep(Duration::from_millis(10)).await;
    }
    idle().await;
    let reloads = fixture.read("reloads");
    assert!((5..=10).contains(&reloads.lines().count()) && reloads.ends_with("\n200\n"), "{reloads}");
}

#[tokio::test(start_paused = true)]
async fn failed_check_or_reload_keeps_the_last_good_files_until_the_result_differs() {
    for layout in [Layout::Tree, Layout::Files] {
        let (mut fixture, cluster) = following(layout, KEY).await;
        for bad in ["invalid", "fatal"] {
            cluster.put("x", bad);
            fixture.rejected(1).await;
            cluster.put("x", &format!(" {bad}"));
            idle().await;
            assert_eq!(fixture.read("app/a"), "1");
            cluster.put("x", "1");
            fixture.applied("app", 1).await;
        }
        cluster.put("x", "2");
        fixture.until_file("reloads", "1\nfatal\n1\n2\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_is_cut_off_keeps_and_repairs_its_files_even_across_a_restart() {
    let (mut fixture, cluster) = following(Layout::Tree, "{{ keys['app/x'] | default('none') }}").await;
    cluster.cut_off(true);
    cluster.put("x", "2");
    idle().await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until_file("reloads", "1\n1\n").await;
    restart(&mut fixture, &cluster).await;
    idle().await;
    assert_eq!(fixture.read("app/a"), "1");
    cluster.cut_off(false);
    fixture.applied("app", 1).await;
    restart(&mut fixture, &cluster).await;
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("reloads"), "1\n1\n2\n");
    assert!(!fixture.seen.iter().any(|report| matches!(report.state, SyncState::Rejected { .. })));
}

#[tokio::test(start_paused = true)]
async fn live_version_follows_while_another_is_rejected_or_staged_but_not_while_disabled() {
    let (mut fixture, cluster) = following(Layout::Tree, KEY).await;
    let first = fixture.wanted.borrow()[&set("app")].live;
    fixture.want("app", fixture.voter.publish(2, &[("a", "fatal")]));
    fixture.rejected(2).await;
    cluster.put("x", "2");
    idle().await;
    assert_eq!(fixture.read("reloads"), "1\nfatal\n1\n2\n");
    assert!(fixture.reports.try_recv().is_err(), "the rejection remains");

    let third = fixture.voter.publish(3, &[("a.tmpl", "new {{ keys['app/x'] }}")]);
    fixture.order("app", |want| (want.live, want.staged) = (first, Some(third)));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 3 }).await;
    cluster.put("x", "3");
    fixture.until_file("app/a", "3").await;
    fixture.want("app", third);
    fixture.applied("app", 3).await;
    fixture.order("app", |want| want.live = None);
    fixture.until(|report| report.state == SyncState::Disabled).await;
    cluster.put("x", "4");
    idle().await;
    assert_eq!(fixture.read("reloads"), "1\nfatal\n1\n2\n3\nnew 3\n");
}

#[tokio::test(start_paused = true)]
async fn many_lookups_take_few_requests() {
    let (mut fixture, cluster) = following(Layout::Tree, "").await;
    (0..100).for_each(|n| cluster.put(&n.to_string(), "x"));
    let template = "{% for n in range(100) %}{{ keys['app/' ~ n] }}{% endfor %}";
    fixture.want("app", fixture.voter.publish(2, &[("a.tmpl", template)]));
    idle().await;
    fixture.applied("app", 2).await;
    let polls = cluster.polls.lock().unwrap();
    assert!(polls.len() < 10 && polls.last().unwrap().prefixes.is_empty(), "{polls:?}");
}

#[tokio::test(start_paused = true)]
async fn keys_that_are_no_longer_read_do_not_count_towards_the_limit() {
    let (fixture, cluster) = following(Layout::Tree, "{{ keys.under('app/' ~ keys['app/x']) | join }}").await;
    cluster.put("1/a", &"x".repeat(KEY_BYTES_MAX - 10));
    cluster.put("2/a", &"x".repeat(KEY_BYTES_MAX - 10));
    fixture.until_file("app/a", "app/1/a").await;
    cluster.put("x", "2");
    fixture.until_file("app/a", "app/2/a").await;
}

#[tokio::test(start_paused = true)]
async fn errors_name_the_cause_and_quote_no_value_of_a_key() {
    let (mut fixture, cluster) = following(Layout::Tree, "").await;
    cluster.put("x", "hunter2");
    let cases = [
        ("{{ keys['other/x'] | default('') }}", "outside the policy"),
        ("{{ keys['app/y'] }}", "keys[\"app/y\"] has no value"),
        ("{{ servers.db.machine }}", "servers[\"db\"] has no value"),
        ("{{ vars.prot }}", "vars.prot has no value"),
        ("{{ machines[keys['app/x']].address }}", "has no value"),
        ("{% include keys['app/x'] %}", "line 1"),
    ];
    for (number, (template, expected)) in (2..).zip(cases) {
        fixture.want("app", fixture.voter.publish(number, &[("a.tmpl", template)]));
        let reason = fixture.rejected(number).await;
        assert!(reason.contains(expected) && !reason.contains("hunter2"), "{reason}");
    }
}
