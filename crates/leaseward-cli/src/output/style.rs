//! Decides where colour is used.

use std::borrow::Cow;
use std::env;
use std::io::IsTerminal;

use clap::ColorChoice;
use clap::builder::styling::AnsiColor;
use clap::builder::{FalseyValueParser, TypedValueParser as _};

use crate::output::{escape, flags};

/// Returns whether output to this stream is coloured.
pub(crate) fn has_color(stream: &impl IsTerminal) -> bool {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let is_forced = variable("CLICOLOR_FORCE").is_some_and(|value| value != "0");
    let is_supported = stream.is_terminal() && variable("TERM").is_some_and(|term| term != "dumb");
    !flags().no_color && variable("NO_COLOR").is_none() && (is_forced || is_supported)
}

/// Applies `--no-color` to help and usage errors, which clap prints before it returns any flag.
pub(crate) fn for_help(command: clap::Command) -> clap::Command {
    let variable = env::var_os("LEASEWARD_NO_COLOR").unwrap_or_default();
    let is_off = FalseyValueParser::new().parse_ref(&command, None, &variable).unwrap_or(false)
        || env::args_os().take_while(|word| word != "--").any(|word| word == "--no-color");
    if is_off { command.color(ColorChoice::Never) } else { command }
}

/// Escapes a line, and colours its first word if that is a status sign.
pub(super) fn render<'a>(text: &'a str, stream: &impl IsTerminal) -> Cow<'a, str> {
    let (symbol, rest) = text.split_once(' ').unwrap_or_default();
    let color = match symbol {
        "✓" | "●" => Some(AnsiColor::Green),
        "◐" | "⚠" | "warning" | "warning:" => Some(AnsiColor::Yellow),
        "✖" | "✗" | "error" => Some(AnsiColor::Red),
        _ => None,
    };
    match color.filter(|_| has_color(stream)).map(AnsiColor::on_default) {
        Some(style) => format!("{style}{}{style:#} {}", escape::line(symbol), escape::line(rest)).into(),
        None => escape::line(text),
    }
}
