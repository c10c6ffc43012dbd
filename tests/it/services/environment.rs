//! The user, variables and descriptors of a server and of the programs that run on its behalf.

use leaseward_test_support::left_out;
use leaseward_tests::is_root;

use super::{ONE_TRY, apply, apply_until, site, write};

#[tokio::test]
async fn every_program_gets_the_users_login_and_the_env_file() {
    let site = site().await;
    if !is_root() {
        left_out!("changing to another user needs root");
    }
    let user = if is_root() { "daemon".to_owned() } else { site.works("id -un") };
    let groups = site.works(&format!("id -G {}", if is_root() { &user } else { "" }));
    let home = site.works(&format!("chmod 755 .; mkdir -m 777 out; getent passwd {user} | cut -d: -f6"));
    write(&site, "env", "# comment\nA='from file'\nLEASEWARD_SERVER=forged\n");
    // In a user namespace, supplementary groups have no ID.
    let (flag, groups) = if is_root() { ("-G", groups) } else { ("-g", site.works("id -g")) };
    let record =
        format!("echo $(id -un) $(id {flag}) $USER $HOME $A $LEASEWARD_SERVER >out/$1.new; mv out/$1.new out/$1");
    write(&site, "record", &format!("set -e; echo $1 >>/dev/stdout; echo $1 >>/dev/stderr; {record}"));
    for context in ["server", "host"] {
        let spec = format!(
            "user = '{user}'\nenv.A = 'from spec'\nenv_file = '@/env'\n\
             command = ['sh', '-c', 'sh record main; exec sleep 600']\n\
             stop = ['sh', '-c', 'sh record stop; kill $MAINPID']\n\
             check = {{ type = 'command', command = ['sh', 'record', '{context}'], context = '{context}' }}\n\
             hooks.pre_start = {{ command = ['/bin/sh', 'record'], user = '{user}' }}"
        );
        apply(&site, "s", &spec);
        site.until(&format!("ls out/main out/{context}")).await;
    }
    site.works("leaseward server stop s");
    for program in ["pre_start", "main", "server", "host", "stop"] {
        assert_eq!(site.works(&format!("cat out/{program}")), format!("{user} {groups} {user} {home} from file s"));
    }
}

#[tokio::test]
async fn root_hook_gets_no_variable_that_the_servers_user_can_write() {
    if !is_root() {
        left_out!("changing to another user needs root");
        return;
    }
    let site = site().await;
    site.works("chmod 755 .; install -do daemon home; echo A=file >home/env");
    write(&site, "record", "echo $A >home/$1");
    let spec = "user = 'daemon'\nenv.A = 'spec'\nenv_file = '@/home/env'\ncommand = ['sleep', '600']\n\
                hooks.pre_start.command = ['/bin/sh', 'record']";
    apply(&site, "s", spec);
    assert_eq!(site.works("cat home/pre_start; leaseward server exec s -- printenv A"), "spec\nfile");
    site.works("leaseward server logs s | grep 'no variable of env_file, because user daemon can write .*/home;'");
}

#[tokio::test]
async fn a_missing_env_file_or_hook_user_fails_the_start() {
    let site = site().await;
    for (name, key, cause) in [
        ("a", "env_file = '/no/file'", "read env_file /no/file"),
        ("b", "hooks.pre_start = { command = ['/bin/true'], user = 'no-one' }", "there is no user `no-one`"),
    ] {
        apply_until(&site, name, &format!("{ONE_TRY}\ncommand = ['sleep', '600']\n{key}"), cause).await;
    }
}

#[tokio::test]
async fn a_process_left_by_a_hook_is_reported() {
    let site = site().await;
    write(&site, "linger", "while [ -e @/linger ]; do sleep 0.2; done");
    let hooks =
        "hooks.pre_start.command = ['/bin/true']\nhooks.post_start.command = ['/usr/bin/setsid', '-f', 'sh', 'linger']";
    apply(&site, "s", &format!("command = ['sleep', '600']\n{hooks}"));
    site.until("leaseward server logs s | grep 'post_start hook .* outside the fence'").await;
    assert_eq!(site.works("grep -c 'outside the fence' log/n1"), "1");
}

#[tokio::test]
async fn run_passes_on_descriptors_and_rejects_unknown_flags() {
    let site = site().await;
    assert_eq!(site.works("echo hello >file; leaseward run --lease x --ttl 1m sh -c 'cat <&7' 7<file"), "hello");
    assert_eq!(site.works("leaseward run --lease x --ttl 1m echo --ttl -x"), "--ttl -x");
    site.fails("leaseward run --lease x --wiat 5m -- true", "unexpected argument '--wiat'");
}
