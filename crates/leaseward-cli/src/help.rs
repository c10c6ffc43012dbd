//! Lays out the help: the commands by task, and the global options only in the long form.

use std::fmt::Write as _;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The headings of the top-level help, each with its commands.
const GROUPS: [(&str, &str); 7] = [
    ("Set up a cluster", "dev init join agent doctor remote"),
    ("See what is happening", "status explain events whatif wait console"),
    ("Keep the specs in a folder", "apply diff validate export import"),
    ("Run and move work", "server service timer machine maintenance policy notify"),
    ("Use leases, keys and config", "run lease kv config"),
    ("Administer the cluster", "node backup cert token leasing"),
    ("Other commands", "context api completion man version"),
];

/// Returns the top-level command with its help laid out. clap itself lists subcommands under one heading.
pub(crate) fn arrange(command: Command) -> Command {
    let (header, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "{header}{heading}:{header:#}");
        for inner in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = inner.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:<13}{literal:#}{about}", inner.get_name());
        }
        template.push('\n');
    }
    let _ = write!(template, "{header}Options:{header:#}\n{{options}}{{after-help}}");

    // `-o` changes what almost every command prints, so it stays in the short form.
    let shorten = |arg: clap::Arg| {
        let is_hidden = arg.is_global_set() && arg.get_id() != "output";
        arg.hide_short_help(is_hidden)
    };
    command.help_template(template).mut_args(shorten)
}

/// Points from the lock commands of etcd and Consul to ours, whose name is too different for clap to find.
pub(crate) fn suggest(mut error: clap::Error) -> clap::Error {
    let is_lock = |word: &ContextValue| ["lock", "elect"].contains(&word.to_string().as_str());
    if error.get(ContextKind::InvalidSubcommand).is_some_and(is_lock) {
        error.remove(ContextKind::SuggestedSubcommand);
        let tip = "to run a command under a lock: leaseward run --lease NAME -- COMMAND";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let command = crate::args::Arguments::command();
        let mut visible: Vec<_> =
            command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
