//! The imports within each crate form no large cycle, and follow the layers of docs/design/architecture.md. The
//! compiler enforces the layers between the crates.
//!
//! The check reads the sources as text. Tests, comments and `mod` lines are left out, and an item that is imported
//! through a re-export counts for the file that defines it.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const MAX_CYCLE: usize = 5;

/// The imports of one source file. Paths are relative to the crate's root, as in `fleet::Fleet`.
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
        if name.ends_with("tests") || name == "build" {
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
        "super" => Some(parent.map_or(rest.to_owned(), |parent| format!("{parent}::{rest}"))),
        _ if module == "lib" => sources.contains_key(first).then(|| path.to_owned()),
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
            None => return definition(modules["lib"].names.get(owner)?, modules),
        }
    }
    let (name, module) = modules.get_key_value(owner)?;
    module.names.get(item).map_or(Some(name), |original| definition(original, modules))
}

fn imports(folder: &str) -> Graph {
    let mut sources = BTreeMap::new();
    read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(folder), "", &mut sources);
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

/// The groups of nodes that can each reach all the others.
fn cycles(graph: &Graph) -> BTreeSet<BTreeSet<&String>> {
    let reach: BTreeMap<_, _> = graph.keys().map(|node| (node, reachable(node, graph))).collect();
    let mut cycles = BTreeSet::new();
    for (node, targets) in &reach {
        let cycle: BTreeSet<_> = targets.iter().copied().filter(|target| reach[target].contains(node)).collect();
        if cycle.len() > 1 {
            cycles.insert(cycle);
        }
    }
    cycles
}

fn top_module(module: &str) -> &str {
    module.split("::").next().unwrap()
}

#[test]
fn no_import_cycle_has_more_than_five_files() {
    for entry in Path::new(env!("CARGO_MANIFEST_DIR")).join("src").read_dir().unwrap().map(Result::unwrap) {
        if entry.path().join("lib.rs").exists() {
            let graph = imports(entry.file_name().to_str().unwrap());
            let large = Vec::from_iter(cycles(&graph).into_iter().filter(|cycle| cycle.len() > MAX_CYCLE));
            assert!(large.is_empty(), "move what these files share into a file that imports none of them: {large:#?}");
        }
    }
}

#[test]
fn the_top_modules_of_the_daemon_import_each_other_in_one_direction() {
    let mut graph = Graph::new();
    for (from, targets) in imports("daemon") {
        let of_module = graph.entry(top_module(&from).to_owned()).or_default();
        of_module.extend(targets.iter().map(|target| top_module(target).to_owned()));
    }
    assert!(graph["gateway"].contains("actors"), "{graph:?}");
    assert_eq!(cycles(&graph), BTreeSet::new());
}

#[test]
fn the_components_of_the_router_know_nothing_of_what_wires_them() {
    const COMPONENTS: [&str; 8] = ["request", "response", "engines", "health", "paths", "cache", "placement", "queue"];
    const WIRING: [&str; 3] = ["fleet", "lifecycle", "router"];
    let graph = imports("router");
    assert!(graph["router"].contains("fleet"), "{graph:?}");
    let mut forbidden = Vec::new();
    for (from, targets) in graph.iter().filter(|(from, _)| COMPONENTS.contains(&top_module(from))) {
        forbidden.extend(targets.iter().filter(|to| WIRING.contains(&top_module(to))).map(|to| (from, to)));
    }
    assert_eq!(forbidden, []);
}
