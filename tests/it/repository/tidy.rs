//! Rules that lints cannot check: file names, module headers and the dependencies between crates.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use toml::{Table, Value};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// All Rust files of the workspace.
fn sources() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders: Vec<_> = ["src", "tests", "crates", "bench", "docker"]
        .map(|it| Path::new(ROOT).join(it))
        .into();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    assert!(found.len() > 100, "the sources were not found");
    found
}

#[test]
fn every_module_has_a_header() {
    let mut faults = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        if !text.starts_with("//! ") {
            faults.push(format!("{}: does not open with //!", path.display()));
        }
        if path.ends_with("mod.rs") {
            faults.push(format!("{}: write foo.rs beside foo/", path.display()));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_file_name_lists_topics() {
    let mut faults = sources();
    faults.retain(|path| {
        let name = path.strip_prefix(ROOT).unwrap().to_string_lossy();
        ["_and_", "_or_", "_when_"]
            .iter()
            .any(|word| name.contains(word))
    });
    assert!(
        faults.is_empty(),
        "name each file after its type or its one subject: {faults:#?}"
    );
}

/// The workspace crates that each crate may depend on.
const EDGES: [(&str, &[&str]); 19] = [
    ("crates/limit", &[]),
    ("crates/store", &["limit"]),
    ("crates/wire", &["limit"]),
    ("crates/tls", &["wire"]),
    ("crates/cluster", &["limit", "store", "wire"]),
    ("crates/telemetry", &["limit", "store", "wire", "cluster"]),
    (
        "crates/node",
        &["limit", "store", "wire", "cluster", "telemetry", "tls"],
    ),
    ("crates/disk", &[]),
    ("crates/envoy", &[]),
    ("crates/logs", &["limit", "store"]),
    ("crates/api/no-schema", &[]),
    (
        "crates/api",
        &["limit", "store", "wire", "cluster", "envoy", "no-schema"],
    ),
    ("crates/ratelimit", &["limit", "wire", "tls"]),
    (
        "crates/config",
        &["limit", "store", "cluster", "tls", "node", "envoy", "api"],
    ),
    (
        "crates/events",
        &[
            "limit",
            "disk",
            "telemetry",
            "tls",
            "node",
            "logs",
            "api",
            "config",
        ],
    ),
    (
        "crates/server",
        &[
            "limit", "wire", "cluster", "node", "disk", "envoy", "api", "config", "events",
        ],
    ),
    (
        "crates/embedded",
        &["wire", "api", "config", "server", "ratelimit"],
    ),
    ("crates/sim", &["limit", "store", "wire", "cluster", "node"]),
    ("bench", &["wire", "tls", "ratelimit", "envoy"]),
];

/// The dependencies of a package, for the program and for its tests.
fn dependencies(folder: &str, sections: &[&str]) -> BTreeSet<String> {
    let text = fs::read_to_string(Path::new(ROOT).join(folder).join("Cargo.toml")).unwrap();
    let manifest: Table = text.parse().unwrap();
    let tables = sections
        .iter()
        .filter_map(|section| manifest.get(*section)?.as_table());
    tables.flat_map(Table::keys).cloned().collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    for (folder, allowed) in EDGES {
        let ours = dependencies(folder, &["dependencies"]);
        let ours = ours
            .iter()
            .filter_map(|name| name.strip_prefix("tollgate-"));
        let wrong: Vec<_> = ours.filter(|name| !allowed.contains(name)).collect();
        assert!(wrong.is_empty(), "{folder} must not know {wrong:?}");
    }
}

#[test]
fn only_permitted_crates_depend_on_bincode_and_quinn() {
    let folders = EDGES.map(|(folder, _)| folder).into_iter().chain(["."]);
    for folder in folders {
        let all = dependencies(folder, &["dependencies", "dev-dependencies"]);
        assert_eq!(
            all.contains("bincode"),
            folder == "crates/wire",
            "{folder} and bincode"
        );
        // The program has the QUIC load generator of `tollgate bench`.
        let may_quinn = [
            ".",
            "crates/node",
            "crates/ratelimit",
            "crates/sim",
            "bench",
        ]
        .contains(&folder);
        assert!(may_quinn || !all.contains("quinn"), "{folder} and quinn");
    }
}

const PUBLIC_CRATES: [&str; 2] = ["ratelimit", "embedded"];

#[test]
fn every_other_crate_says_that_it_is_internal() {
    for entry in fs::read_dir(Path::new(ROOT).join("crates")).unwrap() {
        let folder = entry.unwrap().path();
        let is_public = PUBLIC_CRATES.iter().any(|name| folder.ends_with(name));
        for file in ["Cargo.toml", "src/lib.rs"] {
            let text = fs::read_to_string(folder.join(file)).unwrap();
            assert_eq!(
                text.contains("Internal to Tollgate"),
                !is_public,
                "{folder:?}: {file}"
            );
        }
    }
}

#[test]
fn nothing_is_kept_for_old_programs() {
    let mut faults = sources();
    faults.retain(|path| {
        // An embedded node reaches its client through hidden items.
        let is_client = path.starts_with(Path::new(ROOT).join("crates/ratelimit"));
        let text = fs::read_to_string(path).unwrap();
        let has = |start| {
            text.lines()
                .any(|line| line.trim_start().starts_with(start))
        };
        path.ends_with("compat.rs") || has("#[deprecated") || (has("#[doc(hidden") && !is_client)
    });
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn bincode_stays_at_the_last_release_that_works() {
    let lock = fs::read_to_string(Path::new(ROOT).join("Cargo.lock")).unwrap();
    let lock: Table = lock.parse().unwrap();
    let packages = lock["package"].as_array().unwrap();
    let versions: Vec<_> = packages
        .iter()
        .filter(|package| package.get("name").and_then(Value::as_str) == Some("bincode"))
        .map(|package| package["version"].as_str().unwrap())
        .collect();
    assert_eq!(versions, ["2.0.1"]);
}

#[test]
fn the_pure_crates_depend_on_no_async_runtime() {
    for package in [
        "tollgate-limit",
        "tollgate-store",
        "tollgate-wire",
        "tollgate-cluster",
        "tollgate-telemetry",
    ] {
        assert_builds_without(package, &["tokio ", "quinn", "mio ", "async-std", "smol "]);
    }
}

#[test]
fn an_embedded_node_leaves_out_what_it_does_not_need() {
    assert_builds_without("tollgate-embedded", &["clap", "ratatui", "tollgate-logs"]);
    assert_builds_without(
        "tollgate-embedded --no-default-features --features ring,tower",
        &[
            "h2 ",
            "h3",
            "opentelemetry",
            "prost",
            "redb",
            "regex",
            "reqwest",
            "tonic",
            "url ",
            "utoipa",
        ],
    );
}

#[test]
fn the_client_has_no_counter_store() {
    assert_builds_without("tollgate-ratelimit --features tower", &["tollgate-store"]);
}

#[test]
fn the_program_uses_nothing_of_an_embedded_node() {
    assert_builds_without("tollgate", &["tollgate-embedded"]);
}

#[test]
fn every_build_has_one_tls_provider() {
    for package in ["tollgate", "tollgate-embedded", "tollgate-ratelimit"] {
        assert_builds_without(package, &["ring "]);
    }
    for package in ["tollgate-embedded", "tollgate-ratelimit"] {
        let with_ring = format!("{package} --no-default-features --features ring");
        assert_builds_without(&with_ring, &["aws-lc"]);
    }
}

#[test]
fn the_program_does_not_depend_on_the_benchmarks() {
    assert_builds_without("tollgate", &["tollgate-bench"]);
}

/// `package` may be followed by Cargo's flags for features. Each of `unwanted` is the start of a crate's name.
fn assert_builds_without(package: &str, unwanted: &[&str]) {
    let output = Command::new(env!("CARGO"))
        .args("tree --offline --locked --edges normal --prefix none --package".split(' '))
        .args(package.split(' '))
        .current_dir(ROOT)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let tree = String::from_utf8_lossy(&output.stdout);
    let wrong: Vec<_> = tree
        .lines()
        .filter(|line| unwanted.iter().any(|name| line.starts_with(name)))
        .collect();
    assert!(wrong.is_empty(), "{package} has {wrong:?}");
}
