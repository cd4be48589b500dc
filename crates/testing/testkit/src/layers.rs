//! Tests of the workspace's structure: which crates may depend on which, and which modules a folder
//! may import.

use crate::workspace;
use Layer::{Base, Components, Core, Node, Programs, Rest, TestSupport};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layer {
    /// Resources, the `World`, plain types and self-contained libraries.
    Base,
    /// A node's settings and metrics. They compile beside the core.
    Node,
    /// Computes configuration and admits writes, without I/O.
    Core,
    /// The parts of a running node.
    Components,
    /// The REST API. It compiles beside the components, and reaches them through traits.
    Rest,
    /// Programs, and what only they use.
    Programs,
    /// Only tests and test programs use these crates.
    TestSupport,
}

/// Each layer, the other layers that it may depend on, and its crates without the prefix `ikada-`.
const LAYERS: [(Layer, &[Layer], &str); 7] = [
    (
        Base,
        &[],
        "access api-types aws base2histogram ca cli config-types connection-limiter enroll \
         first-use go-compat health http-client issuers log log-rotation model model-derive otlp \
         otlp-client pki portable-fs rego request-budget store tcp-connect trace world xds \
         zone-state",
    ),
    (Node, &[Base], "config metrics"),
    (
        Core,
        &[Base],
        "admission envoy explain k8s-gateway k8s-inject k8s-resources k8s-workloads policy \
         traffic xds-planner",
    ),
    (
        Components,
        &[Base, Node, Core],
        "cloud cluster controllers k8s kds mads proxies raft",
    ),
    (Rest, &[Base, Core], "api gui"),
    (
        Programs,
        &[Base, Node, Core, Components, Rest],
        "backup checks cp dp ikadactl installer profiler rate-limit",
    ),
    (
        TestSupport,
        &[Base, Node, Core, Components, Rest, Programs],
        "bench fake-store jepsen loadgen protogen testkit tests workspace-hack",
    ),
];

/// Folders, and the top-level modules of their crate that they may import.
const FOLDERS: [(&str, &[&str]); 3] = [
    ("api/src/base", &["base"]),
    ("api/src/handlers", &["base", "handlers"]),
    ("ctl/src/base", &["base"]),
];

/// The members of the workspace, with their dependencies other than those of tests.
pub(crate) fn members() -> BTreeMap<String, Vec<String>> {
    let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1"];
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(workspace())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let name = |item: &Value| item["name"].as_str().unwrap().to_owned();
    let dependencies = |package: &Value| {
        package["dependencies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|d| d["kind"] != "dev")
            .map(name)
            .collect()
    };
    metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|package| (name(package), dependencies(package)))
        .collect()
}

fn short(package: &str) -> &str {
    package.trim_start_matches("ikada-")
}

#[test]
fn crates_depend_only_on_the_layers_below_them() {
    let members = members();
    let mut listed: Vec<&str> = LAYERS
        .iter()
        .flat_map(|(.., crates)| crates.split(' '))
        .collect();
    let mut existing: Vec<&str> = members.keys().map(|package| short(package)).collect();
    listed.sort_unstable();
    existing.sort_unstable();
    assert_eq!(listed, existing, "each crate must be in one row of LAYERS");

    let row = |package: &str| {
        LAYERS
            .iter()
            .find(|(.., crates)| crates.split(' ').any(|name| name == short(package)))
            .unwrap()
    };
    let mut violations = Vec::new();
    for (package, dependencies) in &members {
        let (layer, below, _) = row(package);
        for dependency in dependencies
            .iter()
            .filter(|dependency| members.contains_key(*dependency))
        {
            let (other, ..) = row(dependency);
            if other != layer && !below.contains(other) {
                violations.push(format!(
                    "{package} ({layer:?}) depends on {dependency} ({other:?})"
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn only_raft_depends_on_openraft() {
    let mut users = members();
    // The hack has no code. It names packages only to unify their features.
    users.retain(|package, dependencies| {
        package != "ikada-workspace-hack"
            && dependencies.iter().any(|name| name.starts_with("openraft"))
    });
    assert_eq!(Vec::from_iter(users.keys()), ["ikada-raft"]);
}

pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// The first segment of each path that starts at the crate's root. `root` is the prefix that leads
/// there.
fn imported_modules(code: &str, root: &str) -> Vec<String> {
    let word = |text: &str| {
        text.trim_start()
            .chars()
            .take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '*'))
            .collect::<String>()
    };
    let mut modules = Vec::new();
    for rest in code.split(root).skip(1) {
        modules.push(word(rest));
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => modules.push(word(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    modules.retain(|module| !module.is_empty());
    modules
}

#[test]
fn imports_are_found_in_groups_and_in_expressions() {
    let code = "use crate::{\n a::{b, c},\n d,\n};\nfn f() { crate::e::g(h, i) }";
    assert_eq!(imported_modules(code, "crate::"), ["a", "d", "e"]);
}

#[test]
fn bases_import_nothing_above_them() {
    let mut violations = Vec::new();
    for (folder, allowed) in FOLDERS {
        let dir = workspace().join("crates").join(folder);
        for file in files(&dir) {
            let text = fs::read_to_string(&file).unwrap();
            let code = text
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"))
                .collect::<Vec<_>>()
                .join("\n");
            let depth = file.strip_prefix(&dir).unwrap().components().count()
                + usize::from(!file.ends_with("mod.rs"));
            let modules = ["crate::".to_owned(), "super::".repeat(depth)]
                .map(|root| imported_modules(&code, &root))
                .concat();
            let foreign = modules
                .iter()
                .filter(|module| !allowed.contains(&module.as_str()));
            violations.extend(foreign.map(|module| format!("{} imports {module}", file.display())));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
