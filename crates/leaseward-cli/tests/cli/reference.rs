//! Generates `docs/reference/cli.md` from the argument definitions. `UPDATE_EXPECT=1` rewrites the page.

use clap::{Arg, Command, CommandFactory};
use expect_test::expect_file;

use crate::args::Arguments;

const INTRODUCTION: &str = "# Command line

<!-- Generated from the help text: UPDATE_EXPECT=1 cargo test --workspace reference:: -->

`leaseward COMMAND --help` and `leaseward man` show the same text.

## Exit codes

`run`, `status`, `doctor` and the commands that compare things describe their own codes below.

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

fn row(argument: &Arg) -> String {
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
    }
    if let Some(variable) = argument.get_env() {
        meaning += &format!(" Environment: `{}`.", variable.display());
    }
    let default = argument.get_default_values().first().filter(|value| takes_value && !value.is_empty());
    let default = default.map(|value| format!("`{}`", value.display())).unwrap_or_default();
    format!("| `{}` | {default} | {} |\n", name.join(" ").replace('|', "\\|"), meaning.replace('|', "\\|"))
}

fn table(command: &Command, global: bool) -> String {
    let listed =
        |argument: &&Arg| argument.is_global_set() == global && !argument.is_hide_set() && argument.get_id() != "help";
    let rows: String = command.get_arguments().filter(listed).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Default | Meaning |\n|---|---|---|\n{rows}") }
}

fn describe_subcommands(parent: &mut Command, path: &str, page: &mut String) {
    for command in parent.get_subcommands_mut().filter(|command| !command.is_hide_set() && command.get_name() != "help")
    {
        let path = format!("{path} {}", command.get_name());
        let about = command.get_long_about().or(command.get_about()).expect("every command has help").to_string();
        *page += &format!("\n{} {path}\n\n{}.\n", "#".repeat(path.split(' ').count()), about.trim_end_matches('.'));
        if !command.has_subcommands() {
            let usage = command.render_usage();
            let examples = command.get_after_help().expect("every command has examples");
            *page += &format!("\n```text\n{usage}\n\n{examples}\n```\n");
        }
        *page += &table(command, false);
        describe_subcommands(command, &path, page);
    }
}

#[test]
fn cli_page_matches_the_help() {
    let mut root = Arguments::command();
    root.build();
    let mut page = format!("{INTRODUCTION}{}", table(&root, true));
    describe_subcommands(&mut root, "leaseward", &mut page);
    expect_file!["../../../../docs/reference/cli.md"].assert_eq(&page);
}
