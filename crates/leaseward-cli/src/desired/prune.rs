//! Refuses a prune that looks like a slip in the folder. CI always passes `--yes`, so a prompt cannot catch one.

use std::fs;
use std::path::{Path, PathBuf};

use leaseward_http::desired::Kind;
use leaseward_http::suggest::nearest;
use leaseward_state::Code;

use super::load::Loaded;
use crate::output::diagnostic::Diagnostic;

/// How deep the search for ignored files goes. It also ends a loop of links.
const DEPTH_MAX: usize = 8;

/// Checks the removal of the objects `removed`, which the folder's `files` lack.
pub(super) fn check(folder: &Path, files: &[Loaded], removed: &[(Kind, &str)]) -> Result<(), Diagnostic> {
    if removed.is_empty() {
        return Ok(());
    }
    if files.iter().all(|file| file.spec.kind() == Kind::Policy) {
        let message = format!("{} has only policy.toml, so --prune would remove every object", folder.display());
        return Err(Diagnostic::new(Code::BadValue, message).hint(
            "check that the checkout is complete, or remove the last objects with the `rm` command of their kind",
        ));
    }

    let mut ignored = Vec::new();
    collect_ignored(folder, Path::new(""), &mut ignored);
    let suspects = removed.iter().filter_map(|(kind, name)| {
        let file = ignored.iter().find(|file| is_named_like(file, name))?;
        Some(format!("{} is ignored, and {} would be removed", folder.join(file).display(), kind.object(name)))
    });
    let suspects: Vec<_> = suspects.collect();
    if suspects.is_empty() {
        return Ok(());
    }
    Err(Diagnostic::new(
        Code::BadValue,
        "an ignored file is named like an object that --prune would remove; nothing was applied",
    )
    .cause_lines(suspects)
    .hint("name the file like servers/NAME.toml to keep the object, or delete the file to remove it"))
}

/// Adds the files that were not read as specs, but may be meant as such. Scripts and notes beside the specs are not.
fn collect_ignored(folder: &Path, relative: &Path, ignored: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder.join(relative)).into_iter().flatten().flatten() {
        let (path, name) = (relative.join(entry.file_name()), entry.file_name().to_string_lossy().to_lowercase());
        if entry.path().is_dir() {
            if name != ".git" && relative.components().count() < DEPTH_MAX {
                collect_ignored(folder, &path, ignored);
            }
            continue;
        }
        let is_hidden = path.iter().any(|part| part.as_encoded_bytes().starts_with(b"."));
        let is_among_specs = Kind::ALL.into_iter().any(|kind| kind != Kind::Policy && path.starts_with(kind.folder()));
        let is_like_toml = name.split('.').skip(1).any(|part| nearest(part, &["toml"]).is_some());
        let is_spec = Kind::name_at(&path).is_some() && !is_hidden;
        if !is_spec && (is_like_toml || is_among_specs && path.extension().is_none_or(|extension| extension != "md")) {
            ignored.push(path);
        }
    }
}

fn is_named_like(file: &Path, object: &str) -> bool {
    let file = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    // Only the last part of a timer's name is in the name of its file.
    let name = object.rsplit('/').next().unwrap_or(object).to_lowercase();
    let rest = file.trim_start_matches(['.', '#']).strip_prefix(name.trim_start_matches('.'));
    rest.is_some_and(|rest| {
        rest == "toml" || !rest.starts_with(|next: char| next.is_alphanumeric() || "-_".contains(next))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_may_be_a_lost_spec_is_a_suspect() {
        let suspects = [
            "servers/db.tml",
            "servers/db",
            "servers/DB.toml~",
            "servers/.db.toml",
            "apps/db.toml",
            "a/b/db.toml.off",
            "db.tml",
        ];
        let others = [
            "servers/db.toml",
            "servers/db.md",
            "servers/db2.tml",
            "servers/db-old.tml",
            "scripts/db.sh",
            ".git/db.toml",
        ];
        for path in suspects.into_iter().chain(others) {
            let (folder, mut ignored) = (tempfile::tempdir().unwrap(), Vec::new());
            fs::create_dir_all(folder.path().join(path).parent().unwrap()).unwrap();
            fs::write(folder.path().join(path), "").unwrap();
            collect_ignored(folder.path(), Path::new(""), &mut ignored);
            assert_eq!(ignored.iter().any(|file| is_named_like(file, "db")), suspects.contains(&path), "{path}");
        }
    }
}
