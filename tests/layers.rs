//! The imports between the library's files follow the layers of docs/design/architecture.md, and form no large cycle.
//!
//! The check reads the sources as text. Tests, comments and `mod` lines are left out, and an item that is imported
//! through a re-export counts for the file that defines it.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Each folder of `src/`, and the others that it may import.
const LAYERS: [(&str, &[&str]); 8] = [
    ("base", &[]),
    ("engines", &["base"]),
    ("cores", &["base", "engines"]),
    ("io", &["base", "engines", "cores"]),
    ("agent", &["base", "engines", "cores", "io"]),
    ("lab", &["base", "engines", "cores", "io"]),
    ("tools", &["base", "engines", "cores", "io", "agent", "lab"]),
    ("compat", &["base", "engines", "cores", "io", "agent", "lab", "tools"]),
];
/// The one allowed upward import: the released configuration has a field of a released type, which lives in `compat`.
const EXCEPTION: (&str, &str) = ("io::config::engine", "compat::engine");
const MAX_CYCLE: usize = 5;

/// The imports of one source file. Paths are relative to the crate's root, as in `cores::routing::Router`.
#[derive(Default)]
struct Module {
    /// The paths that its code uses.
    uses: Vec<String>,
    /// The names that its `use` lines bring into scope, with their paths.
    names: BTreeMap<String, String>,
}

type Graph = BTreeMap<String, BTreeSet<String>>;

fn read_sources(folder: &Path, prefix: &str, sources: &mut BTreeMap<String, String>) {
    for path in folder.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        let name = format!("{prefix}{}", path.file_stem().unwrap().to_str().unwrap());
        if name.ends_with("tests") || ["bin", "build", "lib"].contains(&name.as_str()) {
            continue;
        }
        if path.is_dir() {
            read_sources(&path, &format!("{name}::"), sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(name, std::fs::read_to_string(path).unwrap());
        }
    }
}

/// Expands `a::{b, c::{d, e}}` to `a::b`, `a::c::d` and `a::c::e`.
fn expand(tree: &str) -> Vec<String> {
    let (mut prefixes, mut path, mut paths) = (vec![String::new()], String::new(), Vec::new());
    for piece in tree.split_inclusive(['{', ',', '}']) {
        let word = piece.trim_end_matches(['{', ',', '}']).split_whitespace().next().unwrap_or_default();
        path.clone_from(prefixes.last().unwrap());
        path.push_str(word);
        if piece.ends_with('{') {
            prefixes.push(path.clone());
        } else if !word.is_empty() {
            paths.push(path.trim_end_matches("::self").to_owned());
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Resolves `path`, as written in `module`, against the crate's root. `None` for a path into another crate.
fn absolute(module: &str, path: &str, sources: &BTreeMap<String, String>) -> Option<String> {
    let (first, rest) = path.split_once("::")?;
    let parent = module.rsplit_once("::").map(|(parent, _)| parent);
    match first {
        "crate" => Some(rest.to_owned()),
        "super" if rest.starts_with("super::") => absolute(parent?, rest, sources),
        "super" => Some(format!("{}::{rest}", parent?)),
        _ => sources.contains_key(&format!("{module}::{first}")).then(|| format!("{module}::{path}")),
    }
}

fn parse(name: &str, sources: &BTreeMap<String, String>) -> Module {
    let lines = sources[name].lines().take_while(|line| !line.ends_with("mod tests {"));
    let mut lines = lines.map(|line| line.split("//").next().unwrap().trim());
    let (mut module, mut code, mut imports) = (Module::default(), String::new(), Vec::new());
    while let Some(line) = lines.next() {
        match line.split_once("use ").filter(|(before, _)| before.is_empty() || before.starts_with("pub")) {
            Some((visibility, tree)) if !visibility.contains("fn ") => {
                let mut tree = tree.to_owned();
                while !tree.ends_with(';') {
                    tree += lines.next().unwrap();
                }
                imports.extend(expand(tree.trim_end_matches(';')).into_iter().map(|path| (visibility, path)));
            }
            _ => {
                code.extend([line.split_once("pub(in ").map_or(line, |(_, rest)| rest.split_once(')').unwrap().1), " "])
            }
        }
    }
    let words = || code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
    for (visibility, path) in imports {
        let Some(path) = absolute(name, &path, sources) else { continue };
        let item = path.rsplit("::").next().unwrap().to_owned();
        if visibility.is_empty() || words().any(|word| word.split(':').next() == Some(&item)) {
            module.uses.push(path.clone());
        }
        module.names.insert(item, path);
    }
    module.uses.extend(words().filter_map(|word| absolute(name, word, sources)));
    module
}

/// The module that defines `path`; `None` for an item of `lib.rs`.
fn definition<'a>(path: &str, modules: &'a BTreeMap<String, Module>) -> Option<&'a String> {
    let (mut owner, mut item) = (path, "");
    while !modules.contains_key(owner) {
        match owner.rsplit_once("::") {
            Some(split) => (owner, item) = split,
            None => return definition(modules["compat::paths"].names.get(owner)?, modules),
        }
    }
    let (name, module) = modules.get_key_value(owner)?;
    module.names.get(item).map_or(Some(name), |original| definition(original, modules))
}

fn imports() -> Graph {
    let mut sources = BTreeMap::new();
    read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "", &mut sources);
    let modules: BTreeMap<_, _> = sources.keys().map(|name| (name.clone(), parse(name, &sources))).collect();
    let targets = |module: &Module| module.uses.iter().filter_map(|path| definition(path, &modules)).cloned().collect();
    modules.iter().map(|(name, module)| (name.clone(), targets(module))).collect()
}

fn reachable<'a>(from: &'a String, graph: &'a Graph) -> BTreeSet<&'a String> {
    let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(module) = next.pop() {
        next.extend(graph[module].iter().filter(|target| seen.insert(*target)));
    }
    seen
}

#[test]
fn imports_follow_the_layers() {
    let layer = |module: &str| module.split("::").next().unwrap().to_owned();
    let (allowed, graph) = (BTreeMap::from(LAYERS), imports());
    let mut forbidden = Vec::new();
    for (from, targets) in &graph {
        let below = allowed.get(layer(from).as_str()).unwrap_or_else(|| panic!("{from} is in none of the layers"));
        let upward = targets.iter().filter(|to| layer(to) != layer(from) && !below.contains(&layer(to).as_str()));
        forbidden.extend(upward.map(|to| (from.as_str(), to.as_str())));
    }
    assert_eq!(forbidden, [EXCEPTION]);
}

#[test]
fn no_import_cycle_has_more_than_five_files() {
    let graph = imports();
    let reach: BTreeMap<_, _> = graph.keys().map(|module| (module, reachable(module, &graph))).collect();
    let cycle_of = |(module, targets): (&&String, &BTreeSet<&String>)| -> Vec<String> {
        targets.iter().filter(|target| reach[**target].contains(*module)).map(|target| (*target).clone()).collect()
    };
    let large: BTreeSet<_> = reach.iter().map(cycle_of).filter(|cycle| cycle.len() > MAX_CYCLE).collect();
    assert!(large.is_empty(), "move what these files share into a file that imports none of them: {large:#?}");
}

#[test]
fn the_components_of_the_routing_core_know_nothing_of_what_wires_them() {
    const COMPONENTS: [&str; 8] = ["request", "response", "engines", "health", "paths", "cache", "placement", "queue"];
    const WIRING: [&str; 3] = ["fleet", "lifecycle", "router"];
    let is_in = |module: &str, folders: &[&str]| {
        let folder = module.strip_prefix("cores::routing::").and_then(|rest| rest.split("::").next());
        folder.is_some_and(|folder| folders.contains(&folder))
    };
    let graph = imports();
    let mut forbidden = Vec::new();
    for (from, targets) in graph.iter().filter(|(from, _)| is_in(from, &COMPONENTS)) {
        forbidden.extend(targets.iter().filter(|to| is_in(to, &WIRING)).map(|to| (from, to)));
    }
    assert_eq!(forbidden, []);
}
