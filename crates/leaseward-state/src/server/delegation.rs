//! Recognizes commands that hand their work to a service manager or a container daemon, outside the fence.
//!
//! This is a heuristic: it looks through common wrappers and inline shell scripts, but reads no files.

const DELEGATES: &str = "systemctl systemd-run service invoke-rc.d rc-service machinectl supervisorctl sv s6-svc docker \
                         docker-compose podman podman-compose nerdctl ctr crictl kubectl lxc incus virsh";

/// Programs and shell keywords that run a later word as a command.
const WRAPPERS: &str = "sudo doas su runuser setpriv env nice ionice nohup setsid timeout flock chrt taskset stdbuf sh \
                        bash dash ash ksh zsh busybox exec command eval trap if then elif else while until do ! {";

/// Subcommands of those programs that start nothing.
const PASSIVE_VERBS: &str =
    "reload daemon-reload status is-active is-enabled is-failed show stop kill rm ps inspect logs pull get";

/// Options of wrappers whose value is the next word.
const OPTIONS_WITH_VALUE: &str = "-u -g -o -eo -euo --user --group";

/// Returns the warning for a part of a server, such as its `command`, that hands its work to `program`.
#[must_use]
pub fn escape_warning(part: &str, server: &str, program: &str, fix: &str) -> String {
    format!(
        "{part} of server {server} uses {program}, whose work runs outside the fence, so the service can run on two \
         machines at once; {fix}"
    )
}

/// As [`delegate`], for a unit's command. Podman can keep a container inside the unit's cgroup.
#[must_use]
pub fn unit_delegate(argv: &[String]) -> Option<&'static str> {
    let line = argv.join(" ");
    let is_split = line.contains("--cgroups=split") || line.contains("--cgroups split");
    delegate(argv).filter(|program| *program != "podman" || !is_split)
}

fn listed(list: &'static str, word: &str) -> Option<&'static str> {
    list.split(' ').find(|known| Some(*known) == word.rsplit('/').next())
}

/// Returns the program to which a command hands its work, if it seems to.
#[must_use]
pub fn delegate(argv: &[String]) -> Option<&'static str> {
    find_delegate(argv, |_| true)
}

/// As [`delegate`], for a hook. A hook may also reload or query a service, which leaves nothing behind.
pub(super) fn starting_delegate(argv: &[String]) -> Option<&'static str> {
    find_delegate(argv, |verb| verb.is_none_or(|verb| !PASSIVE_VERBS.split(' ').any(|passive| passive == verb)))
}

/// Returns the first delegate whose subcommand is one that `counts`.
fn find_delegate(argv: &[String], counts: impl Fn(Option<&str>) -> bool) -> Option<&'static str> {
    let accept = |word: &str, arguments: &mut dyn Iterator<Item = &str>| {
        let program = listed(DELEGATES, word)?;
        // These name the service before the action.
        let position = usize::from(matches!(program, "service" | "invoke-rc.d" | "rc-service"));
        counts(arguments.filter(|word| !word.starts_with('-')).nth(position)).then_some(program)
    };

    let (program, arguments) = argv.split_first()?;
    if listed(WRAPPERS, program).is_none() {
        return accept(program, &mut arguments.iter().map(String::as_str));
    }
    argv.join(" ").split([';', '&', '|', '(', ')', '`', '\n']).find_map(|command| {
        let mut words = command.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        while let Some(word) = words.next() {
            let is_setting =
                word.contains('=') || word.starts_with(|first: char| first == '-' || first.is_ascii_digit());
            if listed(OPTIONS_WITH_VALUE, word).or(listed("su flock", word)).is_some() {
                words.find(|operand| !operand.starts_with('-'));
            } else if !is_setting && listed(WRAPPERS, word).is_none() {
                return accept(word, &mut words);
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
    fn hook_delegates_only_if_it_may_start_something() {
        for (argv, expected) in [
            ("systemctl,--no-block,start,a", Some("systemctl")),
            ("sh,-c,systemctl stop a; docker run --rm b status", Some("docker")),
            ("service,reload,start", Some("service")),
            ("service,nginx,reload", None),
            ("sudo,systemctl,--quiet,is-active,a", None),
        ] {
            assert_eq!(starting_delegate(&Vec::from_iter(argv.split(',').map(str::to_owned))), expected, "{argv}");
        }
    }
}
