//! Recognizes commands that expect a variable to be expanded, such as those copied from a unit's `ExecStart=`.
//!
//! This is a heuristic. Leaseward passes arguments as they are, and only a shell or another interpreter expands them.

use leaseward_state::server::ServerSpec;

/// Programs that expand variables in a later argument, without their version numbers.
const INTERPRETERS: &str = "sh bash dash ash ksh zsh fish su runuser flock ssh perl php awk gawk mawk ruby";

/// Returns a warning if one of a server's commands passes `$NAME` to a program that is unlikely to expand it.
#[must_use]
pub fn variable_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    let own = [("command".to_owned(), &spec.command[..]), ("stop".to_owned(), &spec.stop_command[..])];
    let hooks = spec.hooks.iter().map(|(step, hook)| (format!("hooks.{}", step.name()), hook.command.as_slice()));
    let (key, variable) = own.into_iter().chain(hooks).find_map(|(key, argv)| Some((key, unexpanded(argv)?)))?;
    Some(format!(
        "`{key}` of server {server} contains ${variable}, which the program gets literally, because no shell runs it; \
         write the value instead, or use [\"/bin/sh\", \"-c\", \"exec PROGRAM ${variable}\"]"
    ))
}

/// Returns the first variable that comes before any interpreter.
fn unexpanded(argv: &[String]) -> Option<&str> {
    argv.iter().take_while(|argument| !is_interpreter(argument)).find_map(|argument| variable(argument))
}

fn is_interpreter(argument: &str) -> bool {
    let program =
        argument.rsplit('/').next().unwrap_or(argument).trim_end_matches(|it: char| it.is_ascii_digit() || it == '.');
    INTERPRETERS.split(' ').any(|known| known == program)
}

/// Finds `$NAME` or `${NAME}` at the start of a value. Lower case is left to programs with their own variables, such as
/// nginx, and a `$` inside a word to class names and password hashes.
fn variable(argument: &str) -> Option<&str> {
    argument.match_indices('$').find_map(|(at, _)| {
        let (before, after) = (&argument[..at], &argument[at + 1..]);
        let braced = after.strip_prefix('{');
        let rest = braced.unwrap_or(after);
        let name = rest.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next()?;
        let is_name = name.starts_with(|it: char| it.is_ascii_uppercase() || it == '_') && name == name.to_uppercase();
        let is_option = before.len() == 2 && before.starts_with('-');
        let is_apart = braced.is_some() || is_option || !before.ends_with(|it: char| it.is_alphanumeric());
        (is_name && is_apart).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::{Hook, HookStep};

    use super::*;

    #[test]
    fn variables_are_found_unless_an_interpreter_gets_them() {
        for (argv, expected) in [
            ("/usr/bin/etcd,$DAEMON_ARGS", Some("DAEMON_ARGS")),
            ("haproxy,-Ws,-f,${CONFIG}", Some("CONFIG")),
            ("app,--data=$HOME/data", Some("HOME")),
            ("app,-p$PORT", Some("PORT")),
            ("app,node${ID:-1}", Some("ID")),
            ("$JAVA_HOME/bin/java,-jar,app.jar", Some("JAVA_HOME")),
            ("env,A=$B,sh,-c,true", Some("B")),
            ("/bin/sh,-c,exec app $ARGS", None),
            ("nice,/usr/bin/perl5.36,-e,print $ARGV[0]", None),
            ("/usr/bin/python3,app.py,$ARGS", Some("ARGS")),
            ("nginx,-g,error_log $hostname;", None),
            ("java,org.example.Main$RUN", None),
            ("app,--hash,$2y$10$ABC,^a$,$", None),
        ] {
            assert_eq!(unexpanded(&argv.split(',').map(str::to_owned).collect::<Vec<_>>()), expected, "{argv}");
        }
    }

    #[test]
    fn stop_commands_and_hooks_are_checked() {
        let mut spec = ServerSpec::new(["app"]);
        assert_eq!(variable_warning("web", &spec), None);
        let command = vec!["/bin/kill".to_owned(), "$MAINPID".to_owned()];
        spec.hooks.insert(HookStep::PreStop, Hook::new(command.clone(), 1));
        assert!(
            variable_warning("web", &spec).unwrap().starts_with("`hooks.pre_stop` of server web contains $MAINPID")
        );
        spec.stop_command = command;
        assert!(variable_warning("web", &spec).unwrap().starts_with("`stop`"));
    }
}
