//! Recognizes commands that hand their work to a service manager or a container daemon, outside the fence.
//!
//! This is a heuristic: it looks through common wrappers and inline shell scripts, but reads no files.

use leaseward_state::server::{Hook, HookStep, ServerKind, ServerSpec};

const DELEGATES: &str = "systemctl systemd-run service invoke-rc.d rc-service machinectl supervisorctl sv s6-svc docker \
                         docker-compose podman podman-compose nerdctl ctr crictl kubectl lxc incus virsh";

/// Programs and shell keywords that run a later word as a command.
const WRAPPERS: &str = "sudo doas su runuser setpriv env nice ionice nohup setsid timeout flock chrt taskset stdbuf sh \
                        bash dash ash ksh zsh busybox exec command eval trap if then elif else while until do ! {";

/// Options of wrappers whose value is the next word.
const OPTIONS_WITH_VALUE: &str = "-u -g -o -eo -euo --user --group";

/// OCF agents that control a container or virtual machine through a daemon.
const AGENTS: &str = "docker docker-compose podman VirtualDomain";

/// Returns a warning if a server's processes are likely to escape its fence.
#[must_use]
pub fn delegation_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    let hook = |step| spec.hooks.get(&step).map_or(&[][..], Hook::argv);
    let (key, program) = match spec.options().kind {
        ServerKind::Ocf(resource) => ("ocf", listed(AGENTS, resource.agent.rsplit(':').next()?)?),
        _ => [
            ("command", &spec.command[..]),
            ("stop", &spec.stop_command),
            ("hooks.pre_start", hook(HookStep::PreStart)),
            ("hooks.post_start", hook(HookStep::PostStart)),
        ]
        .into_iter()
        .find_map(|(key, argv)| Some((key, delegate(argv)?)))?,
    };
    Some(format!(
        "`{key}` of server {server} uses {program}, whose work runs outside the fence, so the service can run on two \
         machines at once; run the program itself, with `type = \"forking\"` if it is a daemon"
    ))
}

fn listed(list: &'static str, word: &str) -> Option<&'static str> {
    list.split(' ').find(|known| Some(*known) == word.rsplit('/').next())
}

fn delegate(argv: &[String]) -> Option<&'static str> {
    let program = argv.first()?;
    if listed(WRAPPERS, program).is_none() {
        return listed(DELEGATES, program);
    }
    argv.join(" ").split([';', '&', '|', '(', ')', '`', '\n']).find_map(|command| {
        let mut words = command.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        while let Some(word) = words.next() {
            let is_setting =
                word.contains('=') || word.starts_with(|first: char| first == '-' || first.is_ascii_digit());
            if listed(OPTIONS_WITH_VALUE, word).or(listed("su flock", word)).is_some() {
                words.find(|operand| !operand.starts_with('-'));
            } else if !is_setting && listed(WRAPPERS, word).is_none() {
                return listed(DELEGATES, word);
            }
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delegates_are_found_as_programs_but_not_as_arguments() {
        for (argv, expected) in [
            ("/usr/bin/systemctl,start,nginx", Some("systemctl")),
            ("sudo,-n,-u,app,env,A=1,docker,run,web", Some("docker")),
            ("timeout,30s,service,nginx,start", Some("service")),
            ("su,-,app,-c,podman start web", Some("podman")),
            ("/bin/sh,-ec,cd /srv && exec 'docker' compose up", Some("docker")),
            ("bash,-c,if true; then systemctl start a; fi", Some("systemctl")),
            ("sudo,-u,docker,/srv/app,service", None),
            ("sh,-c,echo docker; exec dockerd", None),
            ("app,--name,a;docker", None),
            ("", None),
        ] {
            assert_eq!(delegate(&argv.split(',').map(str::to_owned).collect::<Vec<_>>()), expected, "{argv}");
        }
    }

    #[test]
    fn start_hooks_are_checked() {
        let mut spec = ServerSpec::new(["app"]);
        spec.hooks.insert(HookStep::PreStart, Hook { command: vec!["/bin/systemctl".into()], timeout_ms: 1 });
        assert!(delegation_warning("web", &spec).unwrap().starts_with("`hooks.pre_start`"));
    }
}
