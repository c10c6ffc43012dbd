//! Tests which values of a spec are hidden, and how placeholders are resolved.

use super::*;

const MARK: &str = "hunter2";

/// Specs with the mark in every key that can hold a secret. `CMD` stands for a command.
const SPECS: [(Kind, &str); 7] = [
    (
        Kind::Server,
        "command = CMD\nstop = CMD\nreload = CMD\nenv.A = 'hunter2'\nlabels.command = 'kept'\n\
         check = { type = 'http', url = 'http://host/kept?key=hunter2' }\n\
         standby_check.command = CMD\npreference_check.command = CMD\nhooks.fence.command = CMD\n\
         [[mounts]]\ndevice = '//ann:hunter2@nas/a'\nat = '/a'\ntype = 'cifs'\noptions = ['ro', 'password=hunter2']",
    ),
    (Kind::Server, "ocf = { agent = 'heartbeat:db', params = { password = 'hunter2', port = 5 } }"),
    (
        Kind::Service,
        "candidates = ['a', 'b']\nactivate = CMD\ndeactivate = CMD\nposition = CMD\nfollow = CMD\nenv.A = 'hunter2'\n\
         check.command = CMD\nfollow_check.command = CMD",
    ),
    (Kind::Timer, "every = '1h'\ncommand = ['dump -p hunter2']\nenv.A = 'hunter2'"),
    (Kind::Set, "layout = 'files'\ncheck.command = ['/bin/check', '{tree}', 'hunter2']\nreload.command = CMD"),
    (
        Kind::Receiver,
        "url = 'https://chat/hunter2'\nsecret = 'hunter2'\nbearer_token = 'hunter2'\nproxy = 'http://a:hunter2@p:3128'",
    ),
    (Kind::Receiver, "command = CMD"),
];

fn parse(kind: Kind, text: &str) -> Spec {
    Spec::parse(kind, &text.replace("CMD", "['/bin/db', '-p', 'hunter2']"))
        .unwrap_or_else(|it| panic!("{text}: {it:?}"))
}

fn exported(spec: &Spec) -> String {
    spec.to_file_without_secrets("a", None).unwrap()
}

#[test]
fn exported_spec_has_no_secret_and_means_the_stored_one() {
    for (kind, text) in SPECS {
        let live = parse(kind, text);
        let text = exported(&live);
        assert!(!text.contains(MARK), "{text}");
        let file = parse(kind, &text);
        assert_eq!(file.restored(Some(&live)).unwrap().canonical(), live.canonical());
        assert!(file.restored(None).unwrap_err().detail.contains("--with-secrets"));
        assert_eq!(exported(&file), text);
    }
}

#[test]
fn restricted_reader_gets_the_rest_of_a_spec() {
    let Spec::Server(mut file) = parse(Kind::Server, SPECS[0].1) else { unreachable!() };
    hide(&mut file);
    assert!(!keys_of(&file).to_string().contains(MARK));
    assert_eq!(file.command, ["/bin/db", HIDDEN]);
    assert_eq!(file.mounts[0].options, ["ro", "password=(hidden)"]);
    assert_eq!(file.labels["command"], "kept");
}

#[test]
fn placeholder_survives_edits_beside_it_but_not_in_it() {
    let live = parse(Kind::Server, SPECS[0].1);
    let edited = |old: &str, new: &str| parse(Kind::Server, &exported(&live).replace(old, new)).restored(Some(&live));
    let Ok(Spec::Server(file)) = edited("\"ro\"", "\"rw\", \"noatime\"") else { panic!() };
    assert_eq!(file.mounts[0].options, ["rw", "noatime", "password=hunter2"]);
    let Ok(Spec::Server(file)) = edited("\"/bin/db\"", "\"/bin/db2\", \"-v\"") else { panic!() };
    assert_eq!(file.command, ["/bin/db2", "-v", "-p", MARK]);
    for (old, new, key) in
        [("//host", "//other", "`check.url`"), ("env.A", "env.B", "`env.B`"), ("\"/a\"", "\"/b\"", "`mounts./b")]
    {
        assert!(edited(old, new).unwrap_err().detail.starts_with(key));
    }

    let mount = |options| {
        format!("grace = '1m'\nmounts = [{{ device = 'nas:/a', at = '/a', type = 'nfs', options = {options} }}]")
    };
    let twice = parse(Kind::Server, &mount("['x=1', 'x=2']"));
    assert!(parse(Kind::Server, &mount("['x=(hidden)']")).restored(Some(&twice)).is_err());
}

#[test]
fn export_keeps_only_the_values_that_the_file_spells_out() {
    let live = parse(Kind::Server, "command = ['web', '--port', '80']\nenv = { A = 'hunter2', MODE = 'live' }");
    let written = parse(Kind::Server, "command = ['web', '--port', '80']\nenv = { A = 'old', MODE = 'live' }");
    let text = live.to_file_without_secrets("a", Some(&written)).unwrap();
    assert!(text.contains("\"80\"") && text.contains("\"live\"") && !text.contains(MARK), "{text}");
}

#[test]
fn diff_shows_the_command_of_the_file_but_not_that_of_the_cluster() {
    let [old, new] = ["command = CMD", "command = ['/bin/db', '--port', '80']"].map(|text| parse(Kind::Server, text));
    let [before, after] = Spec::masked_versions(Some(&old), Some(&new), Some(&new)).unwrap();
    assert!(!before.contains(MARK) && after.contains("--port"), "{before}{after}");
}

#[test]
fn diff_shows_that_a_secret_has_changed_but_not_how() {
    for (kind, text) in SPECS {
        let old = parse(kind, text);
        let new = parse(kind, &old.canonical().unwrap().replace(MARK, "hunter22"));
        let [before, after] = Spec::masked_versions(Some(&old), Some(&new), None).unwrap();
        assert!(!before.contains(MARK) && !after.contains(MARK) && after.contains("(hidden, changed)"), "{after}");
        assert_eq!(Spec::masked_versions(Some(&old), Some(&old), None).unwrap(), [before.clone(), before]);
    }
}
