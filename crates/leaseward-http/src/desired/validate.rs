//! Validates spec files together, and orders them by their references. It does no I/O.
//!
//! Invariant: an invalid file causes no error in the files that refer to it.

use std::collections::{BTreeMap, BTreeSet};

use super::schema::json_schema;
use super::scratch::Scratch;
use super::{Kind, Spec};
use crate::model::Problem;
use crate::model::toml_file::misplaced_keys;
use crate::model::toml_file::recover::{read_all, strings, top_keys};
use crate::problem::invalid;
use crate::server::spec::ServerFile;
use crate::service::spec::ServiceFile;
use crate::suggest::nearest;
use crate::timer::spec::TimerFile;

type Id = (Kind, String);

/// A spec file that is not yet validated.
#[derive(Debug)]
pub struct SpecSource {
    id: Id,
    origin: String,
    text: String,
}

/// A valid spec file.
#[derive(Debug, Clone)]
pub struct LoadedSpec {
    /// The object's name. It is empty for the cluster policy.
    pub name: String,
    /// The file's content.
    pub spec: Spec,
    /// The file's name for messages.
    pub origin: String,
    /// The file as it was written.
    pub text: String,
}

/// The result of [`validate_specs`]. Each message begins with its file.
#[derive(Debug, Default)]
pub struct SpecReport {
    /// The valid specs, each after those that it refers to.
    pub specs: Vec<LoadedSpec>,
    /// The errors, by file and line.
    pub errors: Vec<Problem>,
    /// Settings that are valid but probably unintended.
    pub warnings: Vec<String>,
}

impl SpecSource {
    /// Returns a file whose object is called `name`, unless the text states a name.
    #[must_use]
    pub fn new(kind: Kind, name: String, origin: String, text: String) -> Self {
        let declared_name = strings(&text, "name").pop().filter(|_| !matches!(kind, Kind::Policy | Kind::Set));
        Self { id: (kind, declared_name.map_or(name, |(_, name)| name)), origin, text }
    }

    /// Returns the kind of a file outside a spec folder. Only the file's name can make it the cluster policy, so an
    /// incomplete server never replaces that.
    #[must_use]
    pub fn guess_kind(stem: &str, text: &str) -> Kind {
        let (keys, set) = (top_keys(text), json_schema(Kind::Set));
        let marker_keys: [(Kind, &[&str]); 4] = [
            (Kind::Timer, &["cron", "every"]),
            (Kind::Service, &["activate", "deactivate"]),
            (Kind::Receiver, &["url", "url_file", "events"]),
            (Kind::Server, &["command", "vips", "mounts", "ocf", "unit"]),
        ];
        match marker_keys.iter().find(|(_, markers)| keys.iter().any(|key| markers.contains(&key.as_str()))) {
            Some((kind, _)) => *kind,
            None if keys.iter().filter_map(|key| set["properties"].get(key)).count() * 2 > keys.len() => Kind::Set,
            None if stem == "policy" => Kind::Policy,
            None => Kind::Server,
        }
    }

    fn put(&self, scratch: &mut Scratch, live: Option<&Spec>) -> Result<Spec, Vec<(usize, Problem)>> {
        let mut put = |spec: Spec| scratch.put(&self.id.1, &spec, live).map(|()| spec);
        match self.id.0 {
            Kind::Policy => read_all(&self.text, |file| put(Spec::Policy(file))),
            Kind::Receiver => read_all(&self.text, |file| put(Spec::Receiver(file))),
            Kind::Set => read_all(&self.text, |file| put(Spec::Set(file))),
            Kind::Server => read_all(&self.text, |file| put(Spec::Server(file))),
            Kind::Service => read_all(&self.text, |file| put(Spec::Service(file))),
            Kind::Timer => read_all(&self.text, |file| put(Spec::Timer(file))),
        }
    }

    /// Returns the line, the key and the target of each reference to an object that must exist.
    fn references(&self) -> Vec<(usize, &'static str, Id)> {
        let keys: &[&'static str] = match self.id.0 {
            Kind::Server => &["after", "with"],
            Kind::Service => &["candidates"],
            _ => &[],
        };
        let mut all = Vec::new();
        for &key in keys {
            for (line, name) in strings(&self.text, key) {
                let service = name.strip_prefix("service/").filter(|_| key == "with").map(str::to_owned);
                all.push((line, key, service.map_or((Kind::Server, name), |name| (Kind::Service, name))));
            }
        }
        // A malformed name is reported when the file is read.
        all.retain(|(_, _, (_, name))| leaseward_state::name::check_flat(name).is_ok());
        all
    }

    fn misplaced_keys(&self) -> Vec<String> {
        match self.id.0 {
            Kind::Server => misplaced_keys::<ServerFile>(&self.text),
            Kind::Service => misplaced_keys::<ServiceFile>(&self.text),
            Kind::Timer => misplaced_keys::<TimerFile>(&self.text),
            _ => Vec::new(),
        }
    }
}

/// Validates files as changes to a cluster with the `live` objects. An object without a file remains if `is_retained`
/// accepts it. Without `live`, the files may refer to unknown objects.
#[must_use]
pub fn validate_specs(
    sources: &[SpecSource],
    live: Option<&[(String, Spec)]>,
    is_retained: &dyn Fn(&str, &Spec) -> bool,
) -> SpecReport {
    let (mut files, mut errors) = (BTreeMap::new(), Vec::new());
    for source in sources {
        let first: &SpecSource = files.entry(&source.id).or_insert(source);
        if first.origin != source.origin {
            let ((kind, name), line) = (&source.id, strings(&source.text, "name").first().map_or(1, |it| it.0));
            let reason = format!("{} also defines {kind}/{name}: change `name`, or remove one file", first.origin);
            errors.push((&source.origin, line, *invalid(reason)));
        }
    }
    let is_complete = live.is_some();
    let live: BTreeMap<Id, &Spec> =
        live.into_iter().flatten().map(|(name, spec)| ((spec.kind(), name.clone()), spec)).collect();
    let mut retained = live.clone();
    retained.retain(|id, spec| !files.contains_key(id) && is_retained(&id.1, spec));

    // Objects are defined first and linked later. The kept ones go first each time, so a conflict is a file's error.
    let mut scratch = Scratch::new();
    let put_retained = |scratch: &mut Scratch, kind: Kind| {
        for ((_, name), spec) in retained.iter().filter(|(id, _)| id.0 == kind) {
            scratch.put(name, spec, Some(*spec)).ok();
        }
    };
    for kind in [Kind::Receiver, Kind::Timer, Kind::Set, Kind::Server, Kind::Service] {
        put_retained(&mut scratch, kind);
        for source in files.values().filter(|source| source.id.0 == kind) {
            source.put(&mut scratch, live.get(&source.id).copied()).ok();
        }
    }
    scratch.is_linking = true;
    put_retained(&mut scratch, Kind::Server);

    let defined: BTreeSet<&Id> = files.keys().copied().chain(retained.keys()).collect();
    let mut report = SpecReport::default();
    for source in in_order(&files) {
        let (origin, name, mut warnings) = (&source.origin, &source.id.1, source.misplaced_keys());
        for (line, key, id) in source.references() {
            if is_complete && !defined.contains(&id) {
                errors.push((origin, line, *undefined(key, &id, &defined)));
            }
        }
        match source.put(&mut scratch, live.get(&source.id).copied()) {
            Ok(spec) => {
                warnings.extend(scratch.warnings(name, &spec, is_complete));
                report.specs.push(LoadedSpec {
                    name: name.clone(),
                    spec,
                    origin: origin.clone(),
                    text: source.text.clone(),
                });
            }
            Err(found) => errors.extend(found.into_iter().map(|(line, problem)| (origin, line, problem))),
        }
        report.warnings.extend(warnings.iter().map(|warning| format!("{origin}: {warning}")));
    }
    errors.sort_by_key(|(origin, line, _)| (*origin, *line));
    for (origin, line, problem) in errors {
        report.errors.push(Problem { detail: format!("{origin}: line {line}: {}", problem.detail), ..problem });
    }
    report
}

fn undefined(key: &str, (kind, name): &Id, defined: &BTreeSet<&Id>) -> Box<Problem> {
    let names: Vec<_> = defined.iter().filter(|id| id.0 == *kind).map(|id| id.1.as_str()).collect();
    // `db.m1` may be an instance of `db`.
    let near = name.split('.').next().filter(|owner| names.contains(owner)).or_else(|| nearest(name, &names));
    let fix = near.map_or_else(|| "remove the reference".to_owned(), |near| format!("did you mean `{near}`?"));
    invalid(format!("`{key}` names {kind}/{name}, which is not defined: add {}, or {fix}", kind.path(name).display()))
}

/// Returns the files by kind and name, except that each follows those that it refers to.
fn in_order<'a>(files: &BTreeMap<&Id, &'a SpecSource>) -> Vec<&'a SpecSource> {
    let (mut ordered, mut seen) = (Vec::new(), BTreeSet::new());
    let mut stack: Vec<_> = files.values().rev().map(|source| (*source, false)).collect();
    while let Some((source, is_ready)) = stack.pop() {
        if is_ready {
            ordered.push(source);
        } else if seen.insert(&source.id) {
            stack.push((source, true));
            stack.extend(source.references().iter().rev().filter_map(|(_, _, id)| Some((*files.get(id)?, false))));
        }
    }
    ordered
}
