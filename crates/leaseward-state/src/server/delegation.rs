//! Recognizes commands that hand their work to a service manager or a container daemon, outside the fence.
//!
//! This is a heuristic: it looks through common wrappers and inline shell scripts, but reads no files.

const DELEGATES: &str = "systemctl systemd-run service invoke-rc.d rc-service machinectl supervisorctl sv s6-svc docker \
                         docker-compose podman podman-compose nerdctl ctr crictl kubectl lxc incus virsh";

/// Programs and shell keywords that run a later word as a command.
const WRAPPERS: &str = "sudo doas su runuser setpriv env nice ionice nohup setsid timeout flock chrt taskset stdbuf sh \
                        bash dash ash ksh zsh busybox exec command eval trap if then elif else while until do ! {";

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
}
