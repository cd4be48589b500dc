//! Tests of the workspace's structure: which crates may depend on which, and which modules a folder
//! may import.

use crate::workspace;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Each folder of `crates/`, and the other folders that its crates may depend on. ARCHITECTURE.md
/// says what belongs in each.
const LAYERS: [(&str, &[&str]); 9] = [
    ("util", &[]),
    ("domain", &["util"]),
    ("io", &["util", "domain"]),
    ("node", &["util", "domain", "io"]),
    ("core", &["util", "domain"]),
    ("components", &["util", "domain", "io", "node", "core"]),
    // The API reaches the components through traits, so that it compiles beside them.
    ("rest", &["util", "domain", "io", "core"]),
    (
        "programs",
        &["util", "domain", "io", "node", "core", "components", "rest"],
    ),
    (
        "testing",
        &[
            "util",
            "domain",
            "io",
            "node",
            "core",
            "components",
            "rest",
            "programs",
        ],
    ),
];

const LAYERS_WITHOUT_IO: [&str; 3] = ["util", "domain", "core"];

/// The third-party crates that those layers may use. Of `tokio`, they use tasks, timers and
/// channels. Of `envoy-types`, they use the messages. With `tracing`, the program does the writing.
const CRATES_WITHOUT_IO: &str = "
    async-trait aws-lc-rs base64 bytes encoding_rs envoy-types foldhash hex http imbl ipnet itoa
    json-patch jsonwebtoken k8s-openapi memchr parking_lot pem proc-macro2 prometheus-client prost
    prost-reflect quote rand rcgen regex regex-syntax rustls schemars serde serde-saphyr
    serde_json serde_path_to_error sha2 smallvec strsim syn thiserror time tokio tracing uuid
    x509-parser zstd";

/// The names through which code reaches sockets and the standard streams. `std::net` and `std::io`
/// cannot be forbidden whole, because they also have addresses and errors.
const IO_NAMES: [&str; 7] = [
    "TcpListener",
    "TcpStream",
    "ToSocketAddrs",
    "UdpSocket",
    "stderr",
    "stdin",
    "stdout",
];

/// Folders, and the top-level modules of their crate that they may import.
const FOLDERS: [(&str, &[&str]); 3] = [
    ("rest/api/src/base", &["base"]),
    ("rest/api/src/handlers", &["base", "handlers"]),
    ("programs/ctl/src/base", &["base"]),
];

/// The sources whose top-level modules must not import each other in a cycle.
const WITHOUT_CYCLES: [&str; 1] = ["programs/dp/src"];

/// The state machines that a seeded simulation drives, and what would make a run unrepeatable.
const DETERMINISTIC: [&str; 1] = ["core/relay/src"];
const NONDETERMINISM: [&str; 4] = ["::now(", ".elapsed()", "RandomState", "tokio"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Member>,
}

/// A crate of the workspace.
#[derive(Deserialize)]
pub(crate) struct Member {
    name: String,
    description: Option<String>,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    kind: Option<String>,
}

impl Member {
    pub(crate) fn folder(&self) -> &Path {
        self.manifest_path.parent().unwrap()
    }

    /// The crates in `tests/` and `jepsen/` belong to the layer `testing`.
    pub(crate) fn layer(&self) -> &str {
        match self.folder().strip_prefix(workspace().join("crates")) {
            Ok(path) => path.iter().next().unwrap().to_str().unwrap(),
            Err(_) => "testing",
        }
    }

    fn forbids_io(&self) -> bool {
        LAYERS_WITHOUT_IO.contains(&self.layer())
    }

    /// The names of its dependencies, other than those of its tests.
    pub(crate) fn dependencies(&self) -> impl Iterator<Item = &str> {
        self.dependencies
            .iter()
            .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
            .map(|dependency| dependency.name.as_str())
    }
}

pub(crate) fn members() -> BTreeMap<String, Member> {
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
    let metadata: Metadata = serde_json::from_slice(&output.stdout).unwrap();
    metadata
        .packages
        .into_iter()
        .map(|member| (member.name.clone(), member))
        .collect()
}

#[test]
fn crates_depend_only_on_the_layers_below_them() {
    let members = members();
    let mut violations = Vec::new();
    for (name, member) in &members {
        let layer = member.layer();
        let Some((_, below)) = LAYERS.iter().find(|(folder, _)| *folder == layer) else {
            panic!("{name} is in crates/{layer}, which is not a layer");
        };
        for dependency in member.dependencies().filter_map(|name| members.get(name)) {
            let other = dependency.layer();
            if other != layer && !below.contains(&other) {
                violations.push(format!(
                    "{name} ({layer}) depends on {} ({other})",
                    dependency.name
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn layers_without_io_depend_on_no_third_party_io() {
    let members = members();
    let allowed = Vec::from_iter(CRATES_WITHOUT_IO.split_whitespace());

    let mut violations = Vec::new();
    for member in members.values().filter(|member| member.forbids_io()) {
        for name in member.dependencies() {
            if !members.contains_key(name) && !allowed.contains(&name) {
                violations.push(format!("{} depends on {name}", member.name));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "add a crate that has no I/O to CRATES_WITHOUT_IO: {violations:#?}"
    );
}

/// The modules and names for I/O that a source file uses outside of its comments and tests.
fn io_in(source: &str) -> Vec<String> {
    let lines = source
        .lines()
        .take_while(|line| *line != "mod tests {")
        .filter(|line| !line.trim_start().starts_with("//"));
    // Like a panic, this only ends the program.
    let code = Vec::from_iter(lines)
        .join("\n")
        .replace("std::process::abort()", "");

    let mut found = Vec::new();
    for (root, forbidden) in [
        ("std::", ["fs", "os", "process"]),
        ("tokio::", ["fs", "net", "process"]),
    ] {
        let modules = imported_modules(&code, root).into_iter();
        found.extend(modules.filter(|module| forbidden.contains(&module.as_str())));
    }
    let words = code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '"' && c != '/');
    found.extend(
        words
            .filter(|word| IO_NAMES.contains(word))
            .map(str::to_owned),
    );
    found
}

#[test]
fn io_is_found_outside_of_comments_and_tests() {
    assert_eq!(io_in("use std::{fmt, fs::File};"), ["fs"]);
    assert_eq!(io_in("tokio::process::Command::new(x)"), ["process"]);
    assert_eq!(io_in("use std::net::{IpAddr, TcpStream};"), ["TcpStream"]);
    assert!(io_in("// std::fs\nmod tests {\n use std::fs;").is_empty());
}

#[test]
fn layers_without_io_use_no_files_sockets_or_processes() {
    let mut violations = Vec::new();
    for member in members().values().filter(|member| member.forbids_io()) {
        for file in files(&member.folder().join("src")) {
            let path = file
                .strip_prefix(member.folder())
                .unwrap()
                .to_str()
                .unwrap();
            if !path.ends_with(".rs") || path.contains("tests") {
                continue;
            }
            for name in io_in(&fs::read_to_string(&file).unwrap()) {
                violations.push(format!("{} uses {name}", file.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn only_the_programs_depend_on_the_rego_evaluator() {
    let mut users = members();
    users.retain(|_, member| {
        member
            .dependencies()
            .any(|name| name == "ikada-rego-evaluator")
    });
    assert_eq!(
        Vec::from_iter(users.keys()),
        ["ikada-cp", "ikada-dp", "ikadactl"]
    );
}

#[test]
fn every_crate_has_a_description() {
    let mut lacking = members();
    lacking.retain(|_, member| member.description.is_none());
    assert!(lacking.is_empty(), "{:?}", lacking.keys());
}

#[test]
fn only_raft_depends_on_openraft() {
    let mut users = members();
    // The hack has no code. It names packages only to unify their features.
    users.remove("ikada-workspace-hack");
    users.retain(|_, member| {
        member
            .dependencies()
            .any(|name| name.starts_with("openraft"))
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

fn without_comments(source: &str) -> String {
    let lines = source.lines();
    Vec::from_iter(lines.filter(|line| !line.trim_start().starts_with("//"))).join("\n")
}

/// The top-level modules that a file imports. Its `path` is relative to the crate's `src`.
fn top_level_imports(path: &Path, source: &str) -> Vec<String> {
    let code = without_comments(source);
    let depth = path.components().count() - usize::from(path.ends_with("mod.rs"));
    ["crate::".to_owned(), "super::".repeat(depth)]
        .map(|root| imported_modules(&code, &root))
        .concat()
}

/// The imports that lie on a cycle between top-level modules, each with one of its files.
fn cyclic_imports(sources: &[(PathBuf, String)]) -> Vec<String> {
    let mut imports: BTreeMap<String, BTreeMap<String, &Path>> = BTreeMap::new();
    for (path, source) in sources {
        let top = Path::new(path.iter().next().unwrap()).file_stem().unwrap();
        let top = top.to_str().unwrap();
        for module in top_level_imports(path, source) {
            if module != top {
                let of_top = imports.entry(top.to_owned()).or_default();
                of_top.insert(module, path);
            }
        }
    }

    let reaches = |from: &str, to: &str| {
        let mut seen = BTreeSet::new();
        let mut open = vec![from.to_owned()];
        while let Some(module) = open.pop() {
            if let Some(next) = imports.get(&module)
                && seen.insert(module)
            {
                open.extend(next.keys().cloned());
            }
        }
        seen.contains(to)
    };
    let mut cyclic = Vec::new();
    for (top, imported) in &imports {
        for (module, path) in imported.iter().filter(|(module, _)| reaches(module, top)) {
            cyclic.push(format!("{} imports {module}", path.display()));
        }
    }
    cyclic
}

/// Each Rust file below a folder of `crates/`, with its path from there.
fn sources(folder: &str) -> Vec<(PathBuf, String)> {
    let dir = workspace().join("crates").join(folder);
    let mut all = Vec::new();
    for file in files(&dir) {
        if file.extension().is_some_and(|extension| extension == "rs") {
            let path = file.strip_prefix(&dir).unwrap().to_owned();
            all.push((path, fs::read_to_string(&file).unwrap()));
        }
    }
    all
}

#[test]
fn a_cycle_is_found_through_any_form_of_import() {
    let cycle_with = |last: &str| {
        let sources = [
            ("main.rs", "use crate::a;"),
            ("a/mod.rs", "use crate::{a::x, b::Y};"),
            ("b.rs", "fn f() { super::c::g() }"),
            ("c/deep/mod.rs", last),
        ];
        cyclic_imports(&sources.map(|(path, source)| (path.into(), source.to_owned())))
    };
    let cycle = [
        "a/mod.rs imports b",
        "b.rs imports c",
        "c/deep/mod.rs imports a",
    ];

    assert_eq!(cycle_with("use crate::a::X;"), cycle);
    assert_eq!(cycle_with("use super::super::a;"), cycle);
    assert!(cycle_with("use super::a; \n// crate::a").is_empty());
}

#[test]
fn the_sidecars_folders_import_each_other_in_no_cycle() {
    for folder in WITHOUT_CYCLES {
        let cyclic = cyclic_imports(&sources(folder));
        assert!(cyclic.is_empty(), "{folder}: {cyclic:#?}");
    }
}

#[test]
fn the_relay_reads_no_clock_and_no_random_source() {
    let mut violations = Vec::new();
    for (path, source) in DETERMINISTIC.into_iter().flat_map(sources) {
        let code = without_comments(&source);
        for name in NONDETERMINISM.iter().filter(|name| code.contains(*name)) {
            violations.push(format!("{} has {name}", path.display()));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn bases_import_nothing_above_them() {
    let mut violations = Vec::new();
    for (folder, allowed) in FOLDERS {
        let dir = workspace().join("crates").join(folder);
        for file in files(&dir) {
            let text = fs::read_to_string(&file).unwrap();
            let path = file.strip_prefix(dir.parent().unwrap()).unwrap();
            let modules = top_level_imports(path, &text);
            let foreign = modules
                .iter()
                .filter(|module| !allowed.contains(&module.as_str()));
            violations.extend(foreign.map(|module| format!("{} imports {module}", file.display())));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
