//! Generates `docs/reference/cli.md` from the argument definitions. `UPDATE_EXPECT=1` rewrites the page.

use clap::{Arg, Command, CommandFactory};
use expect_test::expect_file;

use crate::args::Arguments;

const INTRODUCTION: &str = "# Command line

<!-- Generated from the help text: UPDATE_EXPECT=1 cargo test --workspace reference:: -->

This page lists every command and flag. `leaseward COMMAND --help` and `leaseward man COMMAND` add details and
examples.

## Exit codes

A command that has codes of its own lists them below.

| Code | Meaning |
|---|---|
| 0 | Success |
| 1 | Any other failure |
| 2 | Invalid arguments or input |
| 3 | Not found |
| 4 | Not authenticated, or permission denied |
| 5 | Conflict: the lease is held, or the version or state is not the expected one |
| 6 | The cluster is unavailable or overloaded |
| 7 | Timed out, or the outcome is unknown |

## Global options

";

/// Returns the line of a flag, or of a positional argument whose help lists its forms or default.
fn line(argument: &Arg) -> Option<String> {
    let value =
        argument.get_value_names().map_or_else(|| argument.get_id().as_str().to_uppercase(), |all| all.join(" "));
    let takes_value = argument.get_action().takes_values();
    let flags =
        [argument.get_short().map(|short| format!("-{short},")), argument.get_long().map(|long| format!("--{long}"))];
    let name: Vec<_> = flags.into_iter().chain([takes_value.then_some(value)]).flatten().collect();
    let help = argument.get_long_help().or(argument.get_help()).unwrap_or_else(|| panic!("{name:?} has no help"));
    let mut meaning = format!("{}.", help.to_string().replace('\n', " ").trim_end_matches('.'));
    let choices: Vec<_> = argument.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    if takes_value && !choices.is_empty() {
        meaning += &format!(" One of `{}`.", choices.join("`, `"));
    } else if argument.is_positional() && !meaning.contains(": ") {
        return None;
    }
    if let Some(default) = argument.get_default_values().first().filter(|value| takes_value && !value.is_empty()) {
        meaning += &format!(" Default: `{}`.", default.display());
    }
    if let Some(variable) = argument.get_env() {
        meaning += &format!(" Environment: `{}`.", variable.display());
    }
    Some(format!("- `{}`: {meaning}\n", name.join(" ")))
}

fn arguments(command: &Command, global: bool) -> String {
    let listed =
        |argument: &&Arg| argument.is_global_set() == global && !argument.is_hide_set() && argument.get_id() != "help";
    command.get_arguments().filter(listed).filter_map(line).collect()
}

/// Returns the first paragraph of a command's help, and the later sentences that give its exit codes.
fn summary(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).expect("every command has help").to_string();
    let (first, rest) = about.split_once("\n\n").unwrap_or((about.as_str(), ""));
    let exits = rest
        .lines()
        .flat_map(|line| line.split(". "))
        .filter(|sentence| sentence.to_lowercase().contains("exits with"));
    let sentences: Vec<_> = std::iter::once(first).chain(exits).map(|text| text.trim_end_matches('.')).collect();
    sentences.join(". ")
}

fn describe_subcommands(parent: &mut Command, top_level: bool, page: &mut String) {
    for command in parent.get_subcommands_mut().filter(|command| !command.is_hide_set() && command.get_name() != "help")
    {
        if top_level {
            *page += &format!("\n## leaseward {}\n", command.get_name());
        }
        let summary = summary(command);
        if !command.has_subcommands() {
            let usage = command.render_usage().to_string().replace("Usage: leaseward ", "").replace(" [OPTIONS]", "");
            assert!(command.get_after_help().is_some(), "`{usage}` has no examples");
            *page += &format!("\n**`{usage}`**: {summary}.\n");
        }
        let list = arguments(command, false);
        if !list.is_empty() {
            *page += &format!("\n{list}");
        }
        describe_subcommands(command, false, page);
    }
}

#[test]
fn cli_page_matches_the_help() {
    let mut root = Arguments::command();
    root.build();
    let mut page = format!("{INTRODUCTION}{}", arguments(&root, true));
    describe_subcommands(&mut root, true, &mut page);
    expect_file!["../../../../docs/reference/cli.md"].assert_eq(&page);
}
