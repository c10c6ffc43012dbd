//! Finds import cycles between the files of a crate.
//!
//! A file depends on the file that defines each item that it names, and on each file that re-exports the item on the
//! way. The re-export is not a dependency of its own file. Neither is a use of a parent module's items, because a
//! module and its children are one unit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The segments of a path.
type Path<'a> = Vec<&'a str>;

type Graph<'a> = BTreeMap<Path<'a>, BTreeMap<Path<'a>, &'a str>>;

/// The paths in one file, as they are written.
#[derive(Default)]
struct Module<'a> {
    /// By the name that a `use` gives them.
    imports: BTreeMap<&'a str, Path<'a>>,
    uses: Vec<Path<'a>>,
}

fn graph(files: &BTreeMap<String, String>) -> Graph<'_> {
    let modules: BTreeMap<_, _> = files.iter().map(|(file, code)| (module_path(file), parse(code))).collect();
    let mut graph = Graph::new();
    for (from, module) in &modules {
        let found = module.uses.iter().filter_map(|path| Some((resolve(&modules, from, path, 0)?, *path.last()?)));
        let targets = found.flat_map(|(files, item)| files.into_iter().map(move |to| (to, item)));
        graph.insert(from.clone(), targets.filter(|(to, _)| !from.starts_with(to)).collect());
    }
    graph
}

/// Returns the top-level modules that each of `files` depends on.
pub(crate) fn imported_modules(files: &BTreeMap<String, String>) -> BTreeMap<&str, BTreeSet<&str>> {
    let graph = graph(files);
    let imported = |file| graph[&module_path(file)].keys().filter_map(|module| module.first().copied()).collect();
    files.keys().map(|file| (file.as_str(), imported(file))).collect()
}

/// Returns the cycles among `files`, which maps paths below a crate's `src` to their product code.
pub(crate) fn find(files: &BTreeMap<String, String>) -> Vec<String> {
    let graph = graph(files);
    let mut reported = BTreeSet::new();
    let mut cycles: Vec<_> = graph.keys().filter_map(|start| shortest_cycle(&graph, start)).collect();
    cycles.retain(|cycle| reported.insert(BTreeSet::from_iter(cycle.clone())));
    let describe = |cycle: &Vec<Path>| {
        let steps = cycle.windows(2).map(|step| format!(" -> {} ({})", step[1].join("::"), graph[&step[0]][&step[1]]));
        format!("{}{}", cycle[0].join("::"), steps.collect::<String>())
    };
    cycles.iter().map(describe).collect()
}

fn module_path(file: &str) -> Path<'_> {
    match file.trim_end_matches(".rs").trim_end_matches("/mod") {
        "lib" | "main" => Path::new(),
        path => path.split('/').collect(),
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn tokens(mut code: &str) -> VecDeque<&str> {
    let mut tokens = VecDeque::new();
    while let Some(first) = code.chars().next() {
        let length = match first {
            _ if is_word(first) => code.find(|c| !is_word(c)).unwrap_or(code.len()),
            _ if code.starts_with("::") => 2,
            _ => first.len_utf8(),
        };
        tokens.push_back(&code[..length]);
        code = code[length..].trim_start();
    }
    tokens
}

fn parse(code: &str) -> Module<'_> {
    let (mut module, mut tokens, mut previous) = (Module::default(), tokens(code), "");
    while let Some(token) = tokens.pop_front() {
        // The word also occurs in messages.
        if token == "use" && tokens.get(1) == Some(&"::") {
            for (name, path) in use_tree(&mut tokens, Path::new()) {
                module.imports.insert(name, path.clone());
                // After `pub` or `pub(crate)`.
                module.uses.extend((!["pub", ")"].contains(&previous)).then_some(path));
            }
        } else if token.starts_with(is_word) && previous != "." {
            let mut path = vec![token];
            while tokens.pop_front_if(|next| *next == "::").is_some() {
                path.extend(tokens.pop_front_if(|next| next.starts_with(is_word)));
            }
            // A single word counts if it can be a re-exported type.
            module.uses.extend((path.len() > 1 || token.starts_with(char::is_uppercase)).then_some(path));
        }
        previous = token;
    }
    module
}

/// Reads `a::{b, c as d}`, and returns each name with its path.
fn use_tree<'a>(tokens: &mut VecDeque<&'a str>, mut path: Path<'a>) -> Vec<(&'a str, Path<'a>)> {
    let mut alias = None;
    while let Some(token) = tokens.pop_front_if(|next| ![",", "}", ";"].contains(next)) {
        match token {
            "{" => {
                let mut all = use_tree(tokens, path.clone());
                while tokens.pop_front() == Some(",") && tokens.pop_front_if(|next| *next == "}").is_none() {
                    all.extend(use_tree(tokens, path.clone()));
                }
                return all;
            }
            "as" => alias = tokens.pop_front(),
            "::" | "self" => {}
            segment => path.push(segment),
        }
    }
    alias.or(path.last().copied()).map(|name| (name, path)).into_iter().collect()
}

/// Returns the modules that re-export `path`, as written in `from`, and then the one that defines it. Returns `None`
/// for an item of another crate.
fn resolve<'a>(
    modules: &BTreeMap<Path<'a>, Module<'a>>,
    from: &Path<'a>,
    path: &[&'a str],
    depth: usize,
) -> Option<Vec<Path<'a>>> {
    let mut at = from.clone();
    for (index, segment) in path.iter().enumerate() {
        match *segment {
            "crate" => at.clear(),
            "super" => _ = at.pop(),
            "self" => {}
            child if modules.contains_key(&[&at[..], &[child]].concat()) => at.push(child),
            item => {
                return match modules.get(&at)?.imports.get(item) {
                    // `use log::log` names itself.
                    Some(_) if depth > 16 => None,
                    Some(import) => {
                        let further = resolve(modules, &at, &[import, &path[index + 1..]].concat(), depth + 1)?;
                        Some([at].into_iter().chain(further).collect())
                    }
                    None => (index > 0).then(|| vec![at]),
                };
            }
        }
    }
    Some(vec![at])
}

fn shortest_cycle<'a>(graph: &Graph<'a>, start: &Path<'a>) -> Option<Vec<Path<'a>>> {
    let (mut routes, mut seen) = (VecDeque::from([vec![start.clone()]]), BTreeSet::new());
    while let Some(route) = routes.pop_front() {
        for next in graph.get(route.last()?).into_iter().flat_map(BTreeMap::keys).filter(|next| seen.insert(*next)) {
            let route = [&route[..], std::slice::from_ref(next)].concat();
            if next == start {
                return Some(route);
            }
            routes.push_back(route);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    fn find(files: &[(&str, &str)]) -> Vec<String> {
        super::find(&files.iter().map(|(file, code)| ((*file).to_owned(), (*code).to_owned())).collect())
    }

    #[test]
    fn cycle_is_found_however_it_is_written() {
        let root = ("lib.rs", "pub use a::{A as Alias, Other,};");
        for b in ["use crate::a::A;", "use super::{a::{self}, c};", "fn f() { crate::a::g() }", "use crate::Alias;"] {
            assert_eq!(find(&[root, ("a.rs", "use crate::b::B;"), ("b.rs", b)]).len(), 1, "{b}");
        }
        let through_child = [root, ("a.rs", "use x::X;"), ("a/x.rs", "use crate::b::B;"), ("b.rs", "use crate::a::A;")];
        assert_eq!(find(&through_child), ["a -> a::x (X) -> b (B) -> a (A)"]);
    }

    #[test]
    fn cycle_through_a_reexport_of_a_child_is_found() {
        let parent = ("a.rs", "pub use self::x::X; use crate::b::B;");
        assert_eq!(find(&[parent, ("a/x.rs", ""), ("b.rs", "use crate::a::X;")]), ["a -> b (B) -> a (X)"]);
    }

    #[test]
    fn parents_reexports_and_other_crates_make_no_cycle() {
        assert!(find(&[("a.rs", "use x::X;"), ("a/x.rs", "use super::A;")]).is_empty());
        for b in ["pub use crate::a::A;", "use other::a::A;"] {
            assert!(find(&[("lib.rs", ""), ("a.rs", "use crate::b::B;"), ("b.rs", b)]).is_empty(), "{b}");
        }
    }
}
