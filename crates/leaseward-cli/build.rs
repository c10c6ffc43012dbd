//! Sets how a development binary is linked, and embeds the error pages.

use std::fmt::Write;
use std::path::Path;

fn main() {
    // An unoptimised binary has half a million relocations, which would double the cost of each start.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
    embed_error_pages();
}

/// Embeds the pages of the error codes, so that `leaseward explain` needs no files.
fn embed_error_pages() {
    // A link to docs/errors, which `cargo package` replaces with the files.
    let dir = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("errors");
    println!("cargo:rerun-if-changed={}", dir.display());
    let mut pages: Vec<_> = std::fs::read_dir(&dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .unwrap_or_else(|error| panic!("cannot read the error pages in {}: {error}", dir.display()));
    // Ascending codes, so that the table is the same wherever it is built.
    pages.sort();
    let mut table = String::from("/// The pages, by ascending codes.\nconst PAGES: &[(&str, &str)] = &[\n");
    for page in pages.iter().filter(|page| page.extension().is_some_and(|extension| extension == "md")) {
        let code = page.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default();
        writeln!(table, "    ({code:?}, include_str!({:?})),", page.display().to_string())
            .expect("writing to a String cannot fail");
    }
    table.push_str("];\n");
    let out = std::env::var("OUT_DIR").expect("cargo sets OUT_DIR");
    std::fs::write(Path::new(&out).join("pages.rs"), table).expect("the table can be written");
}
