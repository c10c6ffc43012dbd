//! The settings files, command lines, arguments and etcd responses that the CLI reads.

use leaseward_cli::fuzzing::{argument, command_line, etcd_response, settings_file};

pub(crate) fn run(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    // Building the command line parser is slow, so each input goes to one kind of parser.
    if text.starts_with("leaseward\0") {
        command_line(text)
    } else if text.starts_with('{') {
        etcd_response(text)
    } else if text.contains('\n') {
        settings_file(text)
    } else {
        argument(text)
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        include_str!("../../../config/leaseward.toml"),
        "[node]\nname = 'a'\nrole = 'member'\n[cluster]\njoin = ['192.0.2.1:7421']\n[tls]\nplain = true\n",
        "[node]\nname = 'a'\n[leasing]\nbackend = 'postgres'\nurl = 'postgres://app@localhost/db'\nmax_ttl = '1m'\n",
        "join = ['a:7421']\n[[remote]]\nmachine = 'b'\ndestination = 'ops@b'\ncontrol = '/bin/c'\nlease_ttl = '6s'\n",
        "current = 'prod'\n[contexts.prod]\napi = ['a:7420']\ntoken_file = '/etc/token'\n",
        "leaseward\0events\0--since=10m\0-o\0json",
        "2026-11-21T14:02:00Z",
        "/v1/events?kinds=lease",
        "app@3=dir",
        "config_bytes_max=64MiB",
        "check.command=['true']",
        "field=.items.0",
        "https://[2001:db8::1]:2379,unix:/run/api",
        "synced@3",
        "config/app=synced@3",
        "server/db=running",
        "op/57",
        concat!(
            r#"{"header":{"revision":"9"},"more":true,"kvs":[{"key":"YQ==","value":"/w==","#,
            r#""create_revision":"2","mod_revision":"9","version":"3","lease":"-7"}]}"#
        ),
        r#"{"leases":[{"ID":"-7","grantedTTL":"60"}]}"#,
    ];
    texts.map(Vec::from).into()
}
