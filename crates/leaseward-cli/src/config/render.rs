//! `leaseward config render`: prints files as one machine would get them.
//!
//! Invariant: the content of an encrypted or owner-only file is printed only if the user names that file.

use std::path::PathBuf;
use std::sync::Arc;

use leaseward_http::model::{Machine, SetPolicy};
use leaseward_state::Code;
use leaseward_state::config::TemplateInputs;
use leaseward_state::config::spec::SetSpec;
use leaseward_sync::format::manifest;
use leaseward_sync::format::secret::Keys;
use leaseward_sync::member::template::{Facts, Filler, Preview, PreviewFile};
use leaseward_sync::patterns::Excludes;
use leaseward_sync::{
    DigestMap, Error, RenderedPreview, Scanned, digest_of, render_preview, render_version, resolve_source,
    skip_ignored_special_files,
};
use serde_json::json;

use super::contents::read_key;
use super::local_files::refused;
use super::query::{listing, newest};
use super::upload::{Tree, blocking};
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, line, note, {self},
};
use crate::session::Session;

/// What to render.
pub(super) enum Input {
    /// A published version, by default the newest.
    Version(Option<u64>),
    /// A local directory, as `publish` would read it.
    Directory { from: PathBuf, exclude: Vec<String>, dereference: bool },
}

pub(super) async fn run(
    session: &Session,
    set: &str,
    machine: &str,
    input: Input,
    path: Option<String>,
    key: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let key = read_key(key)?;
    let mut spec = SetSpec::from(&session.api.get::<SetPolicy>(Route::set(set)?.then("policy")).await?);
    let Machine { name, labels, .. } = session.api.get(Route::machine(machine)?).await?;
    if !spec.is_for(&labels) {
        note!("warning: {machine} is not a member of {set}: its labels do not match `members`");
    }

    match (&mut spec.key, &key, &input) {
        // An older version may have an earlier key than the policy names.
        (Some(fingerprint), Some(key), _) => *fingerprint = key.fingerprint(),
        (Some(_), None, Input::Version(_)) => {
            return Err(Diagnostic::new(Code::Invalid, format!("config/{set} is encrypted"))
                .hint("--key FILE      decrypt with the set's key"));
        }
        _ => {}
    }

    let mut inputs = Route::set(set)?.then("inputs");
    let (tree, scanned) = match input {
        Input::Version(version) => {
            let number = newest(session, set, version).await?;
            inputs = inputs.with("version", number);
            let version = listing(session, set, number).await?.version;
            (manifest::decode(&blob(session, &version.manifest).await?).map_err(refused)?, None)
        }
        Input::Directory { from, exclude, dereference } => {
            let from = resolve_source(&from).map_err(refused)?;
            let excludes = Excludes::of_directory(&from, &exclude, dereference).map_err(refused)?;
            let excludes = skip_ignored_special_files(excludes, &spec.ignore);
            let scanned = Tree::scan(&from, leaseward_sync::ScanRules::new(false, spec.links), excludes).await?.scanned;
            (scanned.manifest().clone(), Some(scanned))
        }
    };

    let preview = Preview::new(&tree, spec, Facts { machine: name, labels }, path.as_deref());
    let files = render(session, (preview, Keys::new(key)), scanned.as_ref(), &inputs, render_preview).await?;
    let Some(path) = path else { return show_all(session, &files) };
    let file = files.first().ok_or_else(|| {
        Diagnostic::new(Code::NotFound, format!("{set} has no regular file {path} on {machine}"))
            .hint(format!("leaseward config get {set}      list the set's files"))
    })?;
    printer::content(&file.bytes);
    Ok(())
}

/// Returns a version of an unencrypted set as `machine` installs it. Version 0 is empty.
pub(super) async fn as_installed(
    session: &Session,
    (set, number): (&str, u64),
    policy: &SetPolicy,
    machine: &str,
) -> Result<RenderedPreview, Diagnostic> {
    if number == 0 {
        return Ok(RenderedPreview::default());
    }
    let version = listing(session, set, number).await?.version;
    let tree = manifest::decode(&blob(session, &version.manifest).await?).map_err(refused)?;
    if !policy.overlays && !policy.templates {
        return Ok(RenderedPreview { manifest: tree, ..RenderedPreview::default() });
    }
    let Machine { name, labels, .. } = session.api.get(Route::machine(machine)?).await?;
    let preview = Preview::new(&tree, SetSpec::from(policy), Facts { machine: name, labels }, None);
    let inputs = Route::set(set)?.then("inputs").with("version", number);
    render(session, (preview, Keys::default()), None, &inputs, render_version).await
}

/// Returns the content of a file in the result of [`as_installed`].
pub(super) async fn installed_file(
    session: &Session,
    version: &RenderedPreview,
    path: &str,
) -> Result<Vec<u8>, Diagnostic> {
    let mut bytes = Vec::new();
    for chunk in version.manifest.entry(path).map_or(&[][..], |entry| entry.node.chunks()) {
        match version.generated.get(&chunk.digest) {
            Some(generated) => bytes.extend_from_slice(generated),
            None => bytes.extend(blob(session, &chunk.digest.to_string()).await?),
        }
    }
    Ok(bytes)
}

/// One attempt to render. It returns `None` if the templates need the cluster's inputs.
type Attempt<T> =
    fn(&Preview, Option<&Arc<TemplateInputs>>, &DigestMap<Vec<u8>>, &Keys, &Filler) -> Result<Option<T>, Error>;

/// Renders until nothing is missing. Only a render shows what the templates include, and whether they read the cluster.
async fn render<T: Send + 'static>(
    session: &Session,
    (preview, keys): (Preview, Keys),
    scanned: Option<&Scanned>,
    route: &Route,
    attempt: Attempt<T>,
) -> Result<T, Diagnostic> {
    let mut missing: Vec<_> = preview.chunks().collect();
    let (fixed, mut blobs) = (Arc::new((preview, keys)), Arc::new(DigestMap::default()));
    let mut inputs: Option<Arc<TemplateInputs>> = None;
    loop {
        for digest in std::mem::take(&mut missing) {
            let bytes = match scanned {
                Some(scanned) => scanned.read(digest).map_err(refused)?,
                None => blob(session, &digest.to_string()).await?,
            };
            Arc::make_mut(&mut blobs).insert(digest, bytes);
        }
        let (fixed, blobs, task_inputs) = (Arc::clone(&fixed), Arc::clone(&blobs), inputs.clone());
        let attempt = blocking(move || {
            let (preview, keys) = &*fixed;
            Ok(attempt(preview, task_inputs.as_ref(), &blobs, keys, &Filler::this_program()))
        });
        match attempt.await? {
            Ok(Some(files)) => return Ok(files),
            Ok(None) => inputs = Some(Arc::new(session.api.get(route).await?)),
            Err(Error::BlobMissing { digest }) => missing.push(digest),
            Err(error) => return Err(refused(error)),
        }
    }
}

pub(super) async fn blob(session: &Session, digest: &str) -> Result<Vec<u8>, Diagnostic> {
    let bytes = session.api.get_bytes(Route::from("/v1/blobs").then(digest)).await?;
    if digest_of(&bytes).to_string() != digest {
        return Err(Diagnostic::new(Code::DigestMismatch, format!("downloaded blob {digest} is damaged"))
            .hint("--addr host:port      try another node"));
    }
    Ok(bytes)
}

fn visible_text(file: &PreviewFile) -> Option<&str> {
    std::str::from_utf8(&file.bytes).ok().filter(|_| !file.is_private)
}

fn show_all(session: &Session, files: &[PreviewFile]) -> Result<(), Diagnostic> {
    if !matches!(session.output, Output::Table | Output::Wide) {
        let item =
            |file: &PreviewFile| json!({ "name": file.path, "source": file.source, "content": visible_text(file) });
        return printer::list(&session.output, &json!({ "items": files.iter().map(item).collect::<Vec<_>>() }), &[]);
    }
    if files.is_empty() {
        note!("no file comes from a template or an overlay; the policy enables them with `templates` and `overlays`");
    }
    for file in files {
        line(&format!("==> {} (from {}) <==", file.path, file.source));
        let text = visible_text(file).unwrap_or("(private or binary; name the file to print it)");
        printer::content(format!("{}\n", text.trim_suffix('\n')).as_bytes());
    }
    Ok(())
}
