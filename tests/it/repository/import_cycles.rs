//! The top-level modules of each crate import each other without cycles. Test code is exempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use syn::{
    Attribute, ImplItemFn, Item, ItemMod, ItemUse, Macro, UseTree,
    buffer::{Cursor, TokenBuffer},
    visit::{self, Visit},
};

/// Maps each top-level module to the others that it imports from.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// These share a folder with their subject, but lie in lower layers. Each counts as a top-level
/// module of its own.
const LOWER_LAYERS: [[&str; 2]; 3] = [
    ["adjustments", "backlog"],
    ["adjustments", "router"],
    ["adjustments", "waiting"],
];

#[test]
#[ignore = "slow"]
fn no_crate_has_an_import_cycle() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crates = fs::read_dir(workspace.join("crates")).unwrap();
    let roots: Vec<_> = crates
        .map(|entry| entry.unwrap().path())
        .chain([".", "bench"].map(|it| workspace.join(it)))
        .flat_map(|package| ["src/lib.rs", "src/main.rs"].map(|it| package.join(it)))
        .filter(|root| root.exists())
        .collect();
    assert!(roots.len() > 10, "the crates were not found");
    let faults: BTreeMap<_, _> = roots
        .iter()
        .map(|root| (root, cycles(import_graph(root))))
        .filter(|(_, cycles)| !cycles.is_empty())
        .collect();
    assert!(faults.is_empty(), "import cycles: {faults:#?}");
}

#[test]
fn a_cycle_is_found_however_the_import_is_written() {
    for import in [
        "use crate::a::A;",
        "use crate::{a::{self as other}};",
        "use super::super::a::*;",
        "use crate::Renamed;",
        "use crate::*;",
        "fn f(_: Vec<crate::Renamed>) {}",
        "fn f() { assert!(g(crate::a::A)); }",
        "mod inline { use super::super::super::a; }",
    ] {
        assert_eq!(modules_in_cycles(import), ["a", "b", "c"], "{import}");
    }
}

#[test]
fn tests_comments_and_local_imports_make_no_cycle() {
    for source in [
        "#[cfg(test)] mod tests;",
        "#[cfg(test)] use crate::a::A;",
        "impl C { #[cfg(test)] fn f(_: crate::a::A) {} }",
        "/// [`crate::a::A`]\nfn f() { panic!(\"crate::a::A\") }",
        "use super::a;",
        "use crate::fmt;",
    ] {
        assert!(modules_in_cycles(source).is_empty(), "{source}");
    }
}

/// Checks a crate in which `user` imports `a`, `a` imports `b`, `b` imports `c`, and `c::child` has this source.
fn modules_in_cycles(source: &str) -> Vec<String> {
    let root = "mod a; mod b { use crate::c; } mod c { mod child; } mod user { use crate::a; }
        pub use self::a::A as Renamed; use std::fmt;";
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::create_dir(folder.join("c")).unwrap();
    fs::write(folder.join("lib.rs"), root).unwrap();
    fs::write(folder.join("a.rs"), "use super::b::B;").unwrap();
    fs::write(folder.join("c/child.rs"), source).unwrap();
    let graph = import_graph(&folder.join("lib.rs"));
    cycles(graph).into_keys().collect()
}

/// Removes modules that import nothing or that nothing imports, until only cycles remain.
fn cycles(mut graph: Graph) -> Graph {
    loop {
        let before = graph.clone();
        graph.retain(|module, imports| {
            imports.retain(|it| before.contains_key(it));
            !imports.is_empty() && before.values().any(|it| it.contains(module))
        });
        if graph == before {
            return graph;
        }
    }
}

fn import_graph(root: &Path) -> Graph {
    let mut imports = Imports {
        folder: root.parent().unwrap().to_owned(),
        ..Imports::default()
    };
    imports.read(root);
    let Imports {
        mut graph,
        re_exports,
        ..
    } = imports;
    let hidden = re_exports
        .iter()
        .find(|(name, module)| name == "*" && graph.contains_key(module));
    assert_eq!(
        hidden,
        None,
        "a glob in {} could hide a cycle",
        root.display()
    );
    for (module, names) in &mut graph {
        let re_exported: Vec<_> = re_exports
            .iter()
            .filter(|(name, _)| names.contains(name) || names.contains("*"))
            .map(|(_, source)| source.clone())
            .collect();
        names.extend(re_exported);
        names.remove(module);
    }
    graph
}

fn top_level_of(path: &[String]) -> Option<String> {
    match path
        .get(..2)
        .filter(|start| LOWER_LAYERS.iter().any(|it| it == start))
    {
        Some(start) => Some(start.join("::")),
        None => path.first().cloned(),
    }
}

/// Walks a crate and collects the names that each top-level module takes from the crate root.
#[derive(Default)]
struct Imports {
    folder: PathBuf,
    /// The path of the module that is being visited.
    module: Vec<String>,
    graph: Graph,
    /// Each name that the crate root imports, with the top-level module that it comes from.
    re_exports: Vec<(String, String)>,
}

impl Imports {
    fn read(&mut self, file: &Path) {
        let text =
            fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.visit_file(&syn::parse_file(&text).unwrap());
    }

    /// The first segment of a path, once the path is made relative to the crate root.
    fn top_level_name(&self, path: &[String]) -> Option<String> {
        let mut absolute = self.module.clone();
        for segment in path {
            match segment.as_str() {
                "crate" => absolute.clear(),
                "super" => absolute.truncate(absolute.len().saturating_sub(1)),
                "self" => {}
                _ => absolute.push(segment.clone()),
            }
        }
        top_level_of(&absolute)
    }

    fn record(&mut self, path: &[String]) {
        if let (Some(module), Some(name)) = (top_level_of(&self.module), self.top_level_name(path))
        {
            self.graph.get_mut(&module).unwrap().insert(name);
        }
    }

    fn record_use(&mut self, prefix: &[String], tree: &UseTree) {
        let extended = |last: String| [prefix, &[last]].concat();
        let (path, name) = match tree {
            UseTree::Path(it) => return self.record_use(&extended(it.ident.to_string()), &it.tree),
            UseTree::Group(it) => {
                return it.items.iter().for_each(|it| self.record_use(prefix, it));
            }
            UseTree::Name(it) if it.ident == "self" => {
                (prefix.to_vec(), prefix.last().unwrap().clone())
            }
            UseTree::Name(it) => (extended(it.ident.to_string()), it.ident.to_string()),
            UseTree::Rename(it) => (extended(it.ident.to_string()), it.rename.to_string()),
            UseTree::Glob(_) => (extended("*".to_owned()), "*".to_owned()),
        };
        if self.module.is_empty() {
            let source = self.top_level_name(&path).unwrap();
            self.re_exports.push((name, source));
        }
        self.record(&path);
    }

    /// Finds paths in the arguments of a macro, which `syn` does not parse.
    fn record_tokens(&mut self, mut cursor: Cursor<'_>) {
        let mut path = Vec::new();
        while let Some((token, next)) = cursor.token_tree() {
            if let Some((inside, ..)) = cursor.any_group() {
                self.record_tokens(inside);
            }
            let token = token.to_string();
            if token == "crate" || (token == "super" && path.last() != Some(&token)) {
                path = vec![token];
            } else if cursor.ident().is_some() {
                path.push(token);
            } else if token != ":" {
                self.record(&std::mem::take(&mut path));
            }
            cursor = next;
        }
        self.record(&path);
    }
}

impl Visit<'_> for Imports {
    fn visit_item(&mut self, item: &Item) {
        if !is_test_only(attributes(item)) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &ImplItemFn) {
        if !is_test_only(&method.attrs) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_item_mod(&mut self, item: &ItemMod) {
        self.module.push(item.ident.to_string());
        self.graph
            .entry(top_level_of(&self.module).unwrap())
            .or_default();
        if item.content.is_some() {
            visit::visit_item_mod(self, item);
        } else {
            self.read(&self.folder.join(self.module.join("/") + ".rs"));
        }
        self.module.pop();
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        self.record_use(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments: Vec<_> = path
            .segments
            .iter()
            .map(|it| it.ident.to_string())
            .collect();
        self.record(&segments);
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &Macro) {
        self.visit_path(&call.path);
        self.record_tokens(TokenBuffer::new2(call.tokens.clone()).begin());
    }
}

/// The attributes of the kinds of item that are commonly marked `#[cfg(test)]`.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "other items count as production code"
)]
fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(it) => &it.attrs,
        Item::Enum(it) => &it.attrs,
        Item::Fn(it) => &it.attrs,
        Item::Impl(it) => &it.attrs,
        Item::Mod(it) => &it.attrs,
        Item::Struct(it) => &it.attrs,
        Item::Use(it) => &it.attrs,
        _ => &[],
    }
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let mut lists = attributes
        .iter()
        .filter_map(|it| it.meta.require_list().ok());
    lists.any(|it| it.path.is_ident("cfg") && it.tokens.to_string() == "test")
}
