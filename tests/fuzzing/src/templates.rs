//! The parsers that Leaseward adds to MiniJinja: `@vars.toml`, whitespace tags, include paths, filters and pipe frames.
//!
//! The input is never run as a template, because only the renderer's process limits bound a template's memory and
//! stack. The first byte selects a fixed template, and the rest holds its variables `a`, `b` and `c`, separated by NUL.

use leaseward_sync::{fuzz_pipe, fuzz_render, fuzz_vars, fuzz_whitespace_tags};

/// Templates that must print `a` unchanged.
const ROUND_TRIPS: [&str; 3] =
    ["{{ a | to_yaml | from_yaml }}", "{{ a | to_json | from_json }}", "{{ a | b64encode | b64decode }}"];

/// Templates, each with valid variables.
const TEMPLATES: &[(&str, &str)] = &[
    ("{{ a | from_yaml | to_nice_yaml }}", "x: &x {n: 0x1f, t: '22:22'}\ny:\n  <<: *x\n  l: [-1.5, ~, !!str no]\n"),
    ("{{ a | from_json | to_nice_json }} {{ a | from_json | to_yaml }}", r#"{"a":[1,2.5,null,{"b":"\u00e9"}]}"#),
    ("{{ a | regex_replace(b, c) }}", "web-12\n\0(?P<n>[a-z]+)-([0-9]+)$\0\\2\\t\\g<n>"),
    ("{{ a | regex_findall(b) }} {{ a | regex_search(b, c) }}", "k=v\0([^]=])=(?=v)(.)\\Z\0\\1"),
    ("{{ a is version(b, c) }}", "1.2rc3\x001.10\0<="),
    ("{{ a | int(0, 16) }} {{ a | float(0) }} {{ a | bool }} {{ b | human_to_bytes }}", "0x1f\x001.5 GB"),
    ("{{ a | b64decode }}", "YWJj ZA=="),
    ("{{ [a | basename, a | dirname, a | splitext, a | quote, a | comment, b | ipwrap] }}", "/etc/.a.conf\0::1"),
    ("{{ [a.zfill(9), a.partition(b), a.rpartition(b), a.rsplit(b, 1), a.index(b)] }}", "-1,é,3\0,"),
    ("{% include a ignore missing %}", "./a/../b//c"),
];

/// These bound the depth of YAML, and its expansion by aliases.
const BYTES_MAX: usize = 256;
const ALIASES_MAX: usize = 8;

pub(crate) fn run(bytes: &[u8]) -> bool {
    fuzz_vars(bytes) | fuzz_whitespace_tags(&String::from_utf8_lossy(bytes)) | fuzz_pipe(bytes) | render(bytes)
}

fn render(bytes: &[u8]) -> bool {
    let Some((&selector, rest)) = bytes.split_first() else { return false };
    let (selector, text) = (usize::from(selector), String::from_utf8_lossy(rest));
    if text.len() > BYTES_MAX || text.matches('*').count() > ALIASES_MAX {
        return false;
    }
    let variables: Vec<_> = ["a", "b", "c"].into_iter().zip(text.split('\0')).collect();
    let round_trip = ROUND_TRIPS[selector % ROUND_TRIPS.len()];
    assert_eq!(fuzz_render(round_trip, &variables), Ok(Vec::from(variables[0].1)), "{round_trip}");
    TEMPLATES.get(selector).is_some_and(|(template, _)| fuzz_render(template, &variables).is_ok())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let files = [
        "\x04\x07\0\0\0{{ a }}\x06\x01\0\0\0b",
        "db = { port = 1, at = 2026-01-01 }\n[\"@zone=east\".db]\nport = [2.5]\n[\"@machine=m1\"]\ndb = 'x'\n",
        "{% trim_blocks %}\r\n{% lstrip_blocks %}\n  {% if a %}é{% endif %}",
    ];
    let rendered = (0_u8..).zip(TEMPLATES).map(|(selector, (_, text))| [&[selector][..], text.as_bytes()].concat());
    rendered.chain(files.map(Vec::from)).collect()
}
