//! The layering of this crate.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

#[test]
fn top_level_modules_have_no_import_cycle() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut graph = BTreeMap::<String, BTreeSet<String>>::new();
    for entry in fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap();
        let mut code = shipped_code(&path);
        if path.is_file() {
            code = code.replace("super::", "crate::");
        }
        let others = imports(&code).into_iter().filter(|name| name != module);
        graph.entry(module.to_owned()).or_default().extend(others);
    }
    assert!(graph["node"].contains("check"), "no imports were found");
    // An import through a re-export of `lib.rs` could hide a cycle. It is never removed, so it fails too.
    while let Some((leaf, _)) = graph.iter().find(|(_, imports)| imports.is_empty()) {
        let leaf = leaf.clone();
        graph.remove(&leaf);
        for imports in graph.values_mut() {
            imports.remove(&leaf);
        }
    }
    assert!(graph.is_empty(), "import cycle among {graph:#?}");
}

/// The source of a file or directory, without tests and comments.
fn shipped_code(path: &Path) -> String {
    if path.file_stem().unwrap() == "tests" {
        return String::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .map(|entry| shipped_code(&entry.unwrap().path()))
            .collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(str::trim);
    lines
        .take_while(|line| !line.ends_with("mod tests {"))
        .filter(|line| !line.starts_with("//"))
        .collect()
}

/// The first segment of each path that starts with `crate::`, including those in braces.
fn imports(code: &str) -> BTreeSet<String> {
    let first_segment = |path: &str| {
        let name = path.trim_start().chars();
        name.take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect::<String>()
    };
    let mut found = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        found.insert(first_segment(path));
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => found.extend([first_segment(&path[at + 1..])]),
                _ => {}
            }
        }
    }
    found.remove("");
    found
}
