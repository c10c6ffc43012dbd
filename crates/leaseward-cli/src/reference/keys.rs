//! Reads the keys of a TOML file from the source of the structs that parse it, and renders them as Markdown.
//!
//! A field's doc comment is the key's meaning, and may end with a sentence that starts with `Default:`. The reader
//! relies on rustfmt's layout. It panics at a field that it cannot describe, so no key is left out.

/// A key that holds a value, not a struct.
pub(super) struct Key {
    /// The dotted path of the key's table; empty at the top.
    pub(super) table: String,
    pub(super) name: String,
    /// The default that the doc comment states.
    pub(super) stated: Option<String>,
    rust_type: String,
    kind: String,
    is_required: bool,
    meaning: String,
}

impl Key {
    pub(super) fn path(&self) -> String {
        format!("{}.{}", self.table, self.name).trim_start_matches('.').to_owned()
    }

    /// Returns the table row. `value` is what the key holds when it is omitted, if that is known.
    pub(super) fn row(&self, value: Option<String>) -> String {
        let may_be_empty = ["Option<", "Vec<", "BTreeMap<"].iter().any(|outer| self.rust_type.starts_with(outer));
        let default = match (&self.stated, value.filter(|value| !["null", "[]", "{}"].contains(&value.as_str()))) {
            _ if self.is_required => "required".to_owned(),
            (Some(stated), _) => stated.clone(),
            (None, Some(value)) => format!("`{value}`"),
            (None, None) if may_be_empty => String::new(),
            (None, None) => panic!("end the doc comment of `{}` with its default", self.path()),
        };
        format!("| `{}` | {} | {default} | {} |\n", self.path(), self.kind, self.meaning.replace('|', "\\|"))
    }
}

/// Returns the keys of the struct `name` and of the structs in it, in the order of their declaration.
pub(super) fn read(source: &str, name: &str, table: &str) -> Vec<Key> {
    let (outer, body) = item(source, "struct", name).unwrap_or_else(|| panic!("struct {name} is not in the sources"));
    let (mut keys, mut doc, mut attributes) = (Vec::new(), String::new(), String::new());
    for line in body.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("// ")) {
        if let Some(text) = line.strip_prefix("///") {
            doc += text;
            continue;
        }
        if line.starts_with("#[") {
            attributes += line;
            continue;
        }

        let (doc, attributes) = (std::mem::take(&mut doc), std::mem::take(&mut attributes));
        let (field, rust_type) = line.trim_end_matches(',').split_once(": ").expect(line);
        let mut parts = doc.trim().split(" Default: ").map(|part| part.trim_end_matches('.').to_owned());
        let has_default = [outer, &attributes]
            .iter()
            .any(|text| text.contains("(default") || text.contains(", default)") || text.contains(", default, "));
        let mut key = Key {
            table: table.to_owned(),
            name: quoted(&attributes, "rename").or(field.rsplit(' ').next()).expect(line).to_owned(),
            meaning: parts.next().unwrap_or_default(),
            stated: parts.next(),
            rust_type: rust_type.to_owned(),
            kind: String::new(),
            is_required: !has_default && !rust_type.starts_with("Option<"),
        };

        let innermost = rust_type.trim_end_matches('>').rsplit(['<', ' ', ':']).next().expect(line);
        if item(source, "struct", innermost).is_some() {
            let entry = if rust_type.starts_with("BTreeMap<") { ".*" } else { "" };
            keys.extend(read(source, innermost, &(key.path() + entry)));
            continue;
        }

        assert!(!key.meaning.is_empty(), "the key `{}` needs a doc comment in struct {name}", key.path());
        let is_size = quoted(&attributes, "deserialize_with").is_some_and(|parser| parser.ends_with("size"));
        key.kind = if is_size { "size".to_owned() } else { kind(source, rust_type) };
        keys.push(key);
    }
    keys
}

/// Returns the text above an item's name, and its body.
fn item<'a>(source: &'a str, keyword: &str, name: &str) -> Option<(&'a str, &'a str)> {
    let (before, after) = source.split_once(&format!("{keyword} {name} {{\n"))?;
    Some((before.rsplit_once("#[derive")?.1, after.split_once("\n}")?.0))
}

/// Returns the value of `name = "value"`.
fn quoted<'a>(attributes: &'a str, name: &str) -> Option<&'a str> {
    attributes.split_once(&format!("{name} = \""))?.1.split('"').next()
}

/// Returns the manual's name for a Rust type.
fn kind(source: &str, rust_type: &str) -> String {
    let (outer, inner) = rust_type.trim_end_matches('>').split_once('<').unwrap_or((rust_type, ""));
    let type_name = match outer {
        "Option" => return kind(source, inner),
        "Vec" => "list",
        "BTreeMap" => "table",
        "bool" => "boolean",
        "u32" | "u64" | "i32" | "usize" => "integer",
        "String" | "Secret" | "ServerName" => "string",
        "Duration" | "DurationSetting" => "duration",
        "PathBuf" => "path",
        "SocketAddr" => "listen address",
        "SignalName" => "signal",
        "Fence" => "fence level",
        name => return variants(source, name),
    };
    type_name.to_owned()
}

/// Returns the variants of an enum as serde spells them.
fn variants(source: &str, name: &str) -> String {
    let (attributes, body) =
        item(source, "enum", name).unwrap_or_else(|| panic!("add {name} to `kind` or to the sources"));
    let separator = match quoted(attributes, "rename_all") {
        Some("lowercase") => "",
        Some("snake_case") => "_",
        Some("kebab-case") => "-",
        other => panic!("enum {name} has an unknown naming rule: {other:?}"),
    };
    let serialized_name = |variant: &str| {
        let mut word = String::new();
        for letter in variant.trim_end_matches(',').chars() {
            word += if letter.is_uppercase() && !word.is_empty() { separator } else { "" };
            word.push(letter.to_ascii_lowercase());
        }
        format!("`{word}`")
    };
    body.lines()
        .map(str::trim)
        .filter(|line| line.starts_with(char::is_uppercase))
        .map(serialized_name)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Replaces the text between `<!-- keys: FILE TABLE... -->` and `<!-- /keys -->`, where `.` is the top table.
pub(super) fn fill(page: &str, file: &str, mut keys: Vec<Key>, row: impl Fn(&Key) -> String) -> String {
    let marker = format!("<!-- keys: {file} ");
    let mut parts = page.split(&marker);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (tables, rest) = part.split_once(" -->").expect("the marker ends");
        filled += &format!("{marker}{tables} -->\n\n| Key | Type | Default | Meaning |\n|---|---|---|---|\n");
        for table in tables.split(' ').map(|table| table.trim_start_matches('.')) {
            filled.extend(keys.iter().filter(|key| key.table == table).map(&row));
            keys.retain(|key| key.table != table);
        }
        let (old, after) = rest.split_once("<!-- /keys -->").expect("the table ends");
        assert!(!old.contains("<!--"), "the table after `{marker}{tables}` has no end marker");
        filled += &format!("\n<!-- /keys -->{after}");
    }
    assert!(keys.is_empty(), "no `{marker}` marker names the table of `{}`", keys[0].path());
    filled
}

#[test]
#[should_panic(expected = "`port` needs a doc comment")]
fn undocumented_key_fails() {
    read("#[derive()]\nstruct File {\n    port: u32,\n}", "File", "");
}

#[test]
#[should_panic(expected = "names the table of `port`")]
fn key_without_a_marker_fails() {
    fill("", "file", read("#[derive()]\nstruct File {\n    /// A port.\n    port: u32,\n}", "File", ""), Key::path);
}
