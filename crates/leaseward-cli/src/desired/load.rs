//! Reads and validates a spec folder or one spec file.
//!
//! Invariant: no file that looks like a spec is skipped silently, because `--prune` would remove its object.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use leaseward_http::desired::LoadedSpec as Loaded;
use leaseward_http::desired::{Kind, Spec, SpecSource, validate_specs};
use leaseward_http::suggest::nearest;
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::spec_file;

const LAYOUT: &str = "specs belong in servers/, services/, timers/, sets/ or notify/, beside policy.toml";

/// Returns the specs in dependency order, or all errors. A `live` object without a file remains if `is_retained`.
pub(crate) fn load(
    path: &Path,
    live: &[(String, Spec)],
    is_retained: &dyn Fn(&str, &Spec) -> bool,
) -> Result<Vec<Loaded>, Diagnostic> {
    let specs = Files::read(path, "")?.validate(path, Some(live), is_retained)?;
    let todo = todo(&specs);
    if todo.is_empty() {
        return Ok(specs);
    }
    Err(Diagnostic::new(Code::Invalid, format!("{} has a spec that `todo` marks as unsafe", spec_file::origin(path)))
        .cause_lines(todo)
        .hint("do each item, then delete `todo` from its file"))
}

/// Like [`load`], without a cluster. A single file may refer to unknown objects.
pub(crate) fn load_offline(path: &Path) -> Result<Vec<Loaded>, Diagnostic> {
    let specs = Files::read(path, "stdin")?.validate(path, path.is_dir().then_some(&[][..]), &|_, _| false)?;
    todo(&specs).iter().for_each(|item| note!("warning: cannot be applied yet: {item}"));
    Ok(specs)
}

/// Returns the items of every `todo`, each with its file.
fn todo(specs: &[Loaded]) -> Vec<String> {
    specs.iter().flat_map(|file| file.spec.todo().iter().map(|item| format!("{}: {item}", file.origin))).collect()
}

#[derive(Default)]
struct Files {
    sources: Vec<SpecSource>,
    errors: Vec<String>,
    /// The real paths of the directories that are being read, to detect a loop of links.
    open: Vec<PathBuf>,
}

impl Files {
    /// `piped_name` is the default name of a spec on standard input.
    fn read(path: &Path, piped_name: &str) -> Result<Self, Diagnostic> {
        let mut files = Self::default();
        let read =
            if path.is_dir() { files.add_directory(path, Path::new("")) } else { files.add_single(path, piped_name) };
        read.map_err(|error| {
            Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", spec_file::origin(path)))
                .hint("pass a spec folder, or a TOML file in UTF-8")
        })?;
        Ok(files)
    }

    fn add_single(&mut self, path: &Path, piped_name: &str) -> io::Result<()> {
        let text = spec_file::text(path)?;
        let stem = spec_file::name(path, None).unwrap_or_else(|_| piped_name.to_owned());
        let guess = SpecSource::guess_kind(&stem, &text);
        let full = std::path::absolute(path)?;
        // Only a timer's name can span directories.
        let roots = full.ancestors().skip(2).take(if guess == Kind::Timer { usize::MAX } else { 1 });
        let placed = roots.enumerate().find_map(|(depth, root)| {
            Kind::name_at(full.strip_prefix(root).ok()?).filter(|(kind, _)| depth == 0 || *kind == Kind::Timer)
        });
        let (kind, name) = placed.unwrap_or((guess, if guess == Kind::Policy { String::new() } else { stem }));
        self.sources.push(SpecSource::new(kind, name, spec_file::origin(path), text));
        Ok(())
    }

    fn add_directory(&mut self, path: &Path, relative: &Path) -> io::Result<()> {
        let real = path.canonicalize()?;
        let entries = entries(path)?;
        if self.open.contains(&real) {
            return Err(io::Error::other("this link leads to a folder that contains it; remove the link"));
        }
        self.open.push(real);
        for name in entries {
            let path = path.join(&name);
            if let Err(error) = self.add_entry(&path, &relative.join(name)) {
                self.errors.push(format!("{}: {error}", path.display()));
            }
        }
        self.open.pop();
        Ok(())
    }

    fn add_entry(&mut self, path: &Path, relative: &Path) -> io::Result<()> {
        let folders: Vec<_> = Kind::ALL.into_iter().map(Kind::folder).filter(|folder| !folder.is_empty()).collect();
        let is_inside = folders.iter().any(|folder| relative.starts_with(folder));
        if is_inside && fs::metadata(path)?.is_dir() {
            self.add_directory(path, relative)?;
        } else if let Some((kind, name)) = Kind::name_at(relative) {
            if !fs::metadata(path)?.is_file() {
                return Err(io::Error::other("a spec must be a regular file"));
            }
            self.sources.push(SpecSource::new(kind, name, path.display().to_string(), leaseward_os::read_text(path)?));
        } else if is_toml(path) {
            return Err(io::Error::other(format!("unexpected file: {LAYOUT}, and are named NAME.toml")));
        } else if is_inside && path.extension().is_none_or(|extension| extension != "md") {
            note!("warning: {} is ignored: a spec is named NAME.toml", path.display());
        } else if entries(path).is_ok_and(|names| names.iter().any(|name| is_toml(name))) {
            if let Some(suggestion) = nearest(&relative.to_string_lossy().to_lowercase(), &folders) {
                return Err(io::Error::other(format!("unknown folder: did you mean `{suggestion}`?")));
            }
            note!("warning: {} is ignored: {LAYOUT}", path.display());
        }
        Ok(())
    }

    fn validate(
        mut self,
        path: &Path,
        live: Option<&[(String, Spec)]>,
        is_retained: &dyn Fn(&str, &Spec) -> bool,
    ) -> Result<Vec<Loaded>, Diagnostic> {
        let report = validate_specs(&self.sources, live, is_retained);
        report.warnings.iter().for_each(|warning| note!("warning: {warning}"));
        let are_keys = self.errors.is_empty() && report.errors.iter().all(|error| error.code == Code::UnknownKey);
        self.errors.extend(report.errors.into_iter().map(|error| error.detail));
        let message = match self.errors.len() {
            0 => return Ok(report.specs),
            1 => format!("{} has 1 error", spec_file::origin(path)),
            count => format!("{} has {count} errors", spec_file::origin(path)),
        };
        let code = if are_keys { Code::UnknownKey } else { Code::Invalid };
        Err(Diagnostic::new(code, message).cause_lines(self.errors).hint("correct each error, then try again"))
    }
}

fn is_toml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
}

/// Returns the sorted names in a directory, except the hidden ones.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<Vec<PathBuf>>>()?;
    names.retain(|name| !name.to_string_lossy().starts_with('.'));
    names.sort();
    Ok(names)
}
