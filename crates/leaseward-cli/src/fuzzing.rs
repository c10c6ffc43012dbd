//! Entry points for the fuzz targets. Each returns whether a parser accepted the input, and panics only on a bug.

use clap::Parser;

use crate::api::route::Route;
use crate::api::target::{Contexts, endpoints};
use crate::args::Arguments;
use crate::commands::remote::settings::RemoteSettings;
use crate::output::printer::Output;
use crate::output::{escape, password};
use crate::settings::{Settings, agent, file};
use crate::{commands, config, kv};

/// Validates an uncompressed tar file.
pub fn tar_file(bytes: &[u8]) -> bool {
    config::archive::fuzzing::check(bytes)
}

/// Parses the settings of an agent, those of `remote run`, and the contexts file.
pub fn settings_file(text: &str) -> bool {
    let agent = Settings::parse(text, "fuzzed").ok().or_else(|| file::tolerate(text));
    let remote = file::parse::<RemoteSettings>(text, "fuzzed", "").is_ok_and(|remote| remote.machines().is_ok());
    let contexts = file::parse::<Contexts>(text, "fuzzed", "").ok();
    if let Some(contexts) = &contexts {
        let written = toml::to_string(contexts).expect("parsed contexts serialize");
        let reparsed: Contexts = file::parse(&written, "written", "").expect("serialized contexts parse");
        assert_eq!((&reparsed.current, &reparsed.contexts), (&contexts.current, &contexts.contexts));
    }
    agent.is_some() || remote || contexts.is_some()
}

/// Parses a command line whose words are separated by NUL. The command is not run.
pub fn command_line(text: &str) -> bool {
    let Err(error) = Arguments::try_parse_from(text.split('\0')) else { return true };
    drop(escape::usage_error(password::hide(error)).to_string());
    false
}

/// Parses one argument in each syntax that a command defines.
pub fn argument(text: &str) -> bool {
    assert!(!escape::line(text).contains(['\n', '\r', '\x1b']), "a control character reaches the terminal");
    let list: Vec<String> = text.split(',').map(str::to_owned).collect();
    let mut policy = serde_json::json!({ "brake": "1m", "candidates": [], "config_bytes_max": 1, "voters_min": 1 });
    let accepted = [
        commands::machine::label::parse(&list).is_ok(),
        commands::policy::parse_max_ttl(text).is_ok(),
        commands::policy::set(&mut policy, text).is_ok(),
        commands::wait::parse(text).is_ok(),
        config::multi_publish::part(text).is_ok(),
        config::policy::assign(&mut toml::Table::new(), text).is_ok(),
        config::synced::parse_condition(text).is_some(),
        endpoints(&list).is_ok(),
        kv::gateway::parse_url(text).is_ok(),
        Output::parse(text).is_ok(),
        Route::explanation(text).is_ok(),
        Route::file("app", 1, text).is_ok(),
        Route::typed(text).is_ok(),
        leaseward_http::model::Time::parse_input(text).is_ok(),
    ];
    accepted.contains(&true)
}

/// Parses the responses of etcd to `kv import`.
pub fn etcd_response(text: &str) -> bool {
    kv::source::fuzz(text)
}

/// Parses the kernel's IPv4 route table.
pub fn route_table(text: &str) -> bool {
    let targets: Vec<_> = agent::route_targets(text).collect();
    assert!(targets.iter().all(|target| !target.ip().is_unspecified()), "0.0.0.0 would select the loopback address");
    !targets.is_empty()
}
