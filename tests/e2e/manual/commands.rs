//! Runs the `sh` blocks of the manual, as a reader would paste them into one shell.
//!
//! Pages that build on each other form a scenario. Machines become folders, and every number of
//! four or five digits is taken for a port and replaced by a free one, so that scenarios can run
//! beside other tests.
//!
//! An `output` block shows lines that the `sh` block before it prints. A block within a comment
//! runs like any other, and holds the waiting and the assertions that a reader need not see.

use super::{Block, Page, workspace};
use ikada_harness::{Process, envoy, free_port, program};
use regex::{Captures, Regex};
use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    time::Duration,
};

const MESH: &[&str] = &[
    "start/quick-start",
    "mesh/defaults",
    // Its `--require-all` would fail for the proxy that leaves at the end of mesh/workload.
    "security/denials",
    "mesh/policies",
    "mesh/workload",
    "operate/history",
    "operate/incident",
    "mesh/rate-limits",
    "security/opa",
    "mesh/convert",
    "operate/monitor",
    "operate/troubleshoot",
    "reference/rest",
    "security/api-access#Give a user remote access",
    "mesh/identities",
    "mesh/gateways",
    "reference/compatibility",
    // This section ends by disconnecting all sidecars.
    "security/tokens#Revoke a token",
];
const CLUSTER: &[&str] = &[
    "operate/cluster",
    "operate/upgrade",
    "operate/tuning",
    "security/tokens#Replace a lost admin token",
    "security/encryption",
    "operate/backup",
];
const ACCESS: &[&str] = &[
    "reference/roles",
    "security/api-access#Audit log",
    "security/api-access#Single sign-on",
];
const ZONES: &[&str] = &[
    "multizone/setup",
    "multizone/traffic",
    "multizone/maintenance",
    "security/api-access#Give a team its own mesh",
];

/// The machine of blocks that name none.
const LOCAL: &str = "local";

/// Variables that move the default ports, with the text that precedes the port in their value.
const DEFAULT_PORTS: &[(&str, &str, &str)] = &[
    ("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT", "", "5676"),
    ("KUMA_DP_SERVER_PORT", "", "5678"),
    ("KUMA_CONTROL_PLANE_URL", "https://localhost:", "5678"),
    ("KUMA_DIAGNOSTICS_SERVER_PORT", "", "5680"),
    ("KUMA_API_SERVER_HTTP_PORT", "", "5681"),
    ("IKADA_API_URL", "http://localhost:", "5681"),
    ("KUMA_API_SERVER_HTTPS_PORT", "", "5682"),
    ("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", "", "5685"),
    ("IKADA_RAFT_LISTEN", "127.0.0.1:", "5690"),
    ("KUMA_BOOTSTRAP_SERVER_PARAMS_ADMIN_PORT", "", "9901"),
    ("IKADA_DATAPLANE_ADMIN_PORT", "", "9901"),
    ("KUMA_READINESS_PORT", "", "9902"),
];

fn runs(block: &Block) -> bool {
    block.language == "sh" && !block.is_exempt
}

/// Reads `PAGE`, or `PAGE#HEADING` with only the blocks of that section.
fn read_part(name: &str) -> Page {
    let (path, section) = name.split_once('#').unwrap_or((name, ""));
    let mut page = Page::read(&format!("docs/{path}.md"));
    page.blocks
        .retain(|block| section.is_empty() || block.section == section);

    assert!(page.blocks.iter().any(runs), "{name} has no commands");
    page
}

/// Splits a block at its `# on HOST…` lines, and returns each machine with the commands that it
/// runs, in order.
fn by_machine(block: &str) -> Vec<(&str, &str)> {
    if !block.starts_with("# on ") {
        return vec![(LOCAL, block)];
    }
    let parts = block
        .split("# on ")
        .filter_map(|part| part.split_once('\n'));
    parts
        .flat_map(|(hosts, commands)| hosts.split(' ').map(move |host| (host, commands)))
        .collect()
}

/// Translates commands for real machines into commands for folders below `root`.
struct Machines<'a> {
    root: &'a Path,
    names: BTreeSet<String>,
    ports: BTreeMap<(String, String), u16>,
}

impl Machines<'_> {
    fn port(&mut self, machine: &str, port: &str) -> u16 {
        *self
            .ports
            .entry((machine.to_owned(), port.to_owned()))
            .or_insert_with(|| free_port().unwrap())
    }

    fn translate(&mut self, machine: &str, commands: &str) -> String {
        let home = self.root.join(machine);
        for folder in ["etc/ikada", "var/lib/ikada-cp"] {
            fs::create_dir_all(home.join(folder)).unwrap();
        }
        self.names.insert(machine.to_owned());
        let mut script = format!(
            "cd '{}'\nexport HOME=$PWD IKADA_ROOT=$PWD IKADA_RAFT_NAME={machine}",
            home.display()
        );
        for (variable, prefix, port) in DEFAULT_PORTS {
            script += &format!(" {variable}={prefix}{}", self.port(machine, port));
        }
        if machine != LOCAL {
            // Without a socket, ikadactl would fall back to the default port, where another test
            // may listen.
            script += " IKADA_API_URL=unix:$PWD/run/ikada-cp/api.sock";
        }

        // A reader pastes the last token that was printed in place of TOKEN.
        let commands = Regex::new(r"(?m)^(ikada-cp init|ikadactl enroll).*$")
            .unwrap()
            .replace_all(commands, "$0 | copy_token");
        let commands = Regex::new(r"(?m)^(ikada-[cd]p (?:init|join)) TOKEN")
            .unwrap()
            .replace_all(&commands, r#"$1 "$$(paste_token)""#);
        let commands = commands
            .replace("$(hostname -s)", machine)
            .replace("/etc/ikada", "etc/ikada")
            .replace("/var/lib/", "var/lib/")
            .replace("/var/log/", "var/log/");
        let address = Regex::new(
            r"([a-z]+-[0-9]\.example\.org|192\.0\.2\.[0-9]+)(?::([0-9]+))?|\b[0-9]{4,5}\b",
        )
        .unwrap();
        let commands = address.replace_all(&commands, |found: &Captures<'_>| {
            match (found.get(1), found.get(2)) {
                (Some(host), Some(port)) => format!(
                    "127.0.0.1:{}",
                    self.port(
                        host.as_str().trim_end_matches(".example.org"),
                        port.as_str()
                    )
                ),
                (Some(_), None) => "127.0.0.1".to_owned(),
                (None, _) => self.port(machine, &found[0]).to_string(),
            }
        });
        format!("{script}\n{commands}")
    }

    /// Returns the end of every log file that the commands wrote.
    fn logs(&self) -> String {
        let files = self
            .names
            .iter()
            .flat_map(|name| [self.root.join(name), self.root.join(name).join("var/log")])
            .flat_map(|dir| fs::read_dir(dir).into_iter().flatten())
            .map(|entry| entry.unwrap().path());
        let tail = |path: &Path| {
            let text = fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            format!(
                "--- {} ---\n{}\n",
                path.display(),
                lines[lines.len().saturating_sub(20)..].join("\n")
            )
        };
        files
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .map(|path| tail(&path))
            .collect()
    }
}

/// Returns the lines of a sample that are not in the output. Runs of spaces may differ, and so may
/// numbers that are no part of a name or a version. `…` stands for any text.
fn not_printed<'a>(sample: &'a str, output: &str) -> Vec<&'a str> {
    let address = r"[0-9]+(?:\\\.[0-9]+){3}";
    let version = r"[0-9]+(?:\\\.[0-9]+){2}";
    let number = r"[0-9]+(?:\\\.[0-9]+)?";
    let variable = Regex::new(&format!(
        "[a-z](?:\\\\-)?[0-9]+|(?<address>{address})|{version}|\
         (?<number>{number})|(?<spaces> +)|(?<any>…)"
    ))
    .unwrap();
    let is_printed = |line: &str| {
        let literal = regex::escape(line.trim());
        let pattern = variable.replace_all(&literal, |found: &Captures<'_>| {
            let patterns = [
                ("address", "[0-9.]+"),
                ("number", r"[0-9]+(?:\.[0-9]+)?"),
                ("spaces", " +"),
                ("any", ".*"),
            ];
            patterns
                .iter()
                .find(|(name, _)| found.name(name).is_some())
                .map_or(&found[0], |(_, pattern)| pattern)
                .to_owned()
        });
        Regex::new(&format!("(?m)^ *{pattern} *\r?$"))
            .unwrap()
            .is_match(output)
    };
    sample
        .lines()
        .filter(|line| !line.trim().is_empty() && !is_printed(line))
        .collect()
}

/// Returns the lines of the page's samples that their commands did not print.
fn wrong_samples(page: &Page, output: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    for (at, sample) in page
        .blocks
        .iter()
        .enumerate()
        .filter(|(_, block)| block.language == "output")
    {
        let commands = page.blocks[..at]
            .iter()
            .rfind(|block| block.language == "sh")
            .map_or(0, |block| block.line);
        let heading = format!("{}:{commands} on ", page.path);
        let printed: String = output
            .split("=== ")
            .filter(|part| part.starts_with(&heading))
            .collect();
        wrong.extend(
            not_printed(&sample.text, &printed)
                .iter()
                .map(|line| format!("{}:{}: {line}", page.path, sample.line)),
        );
    }
    wrong
}

/// Runs the pages in order. The first page sets up what the others use, so its "Undo" section runs
/// last.
async fn run(scenario: &[&str]) {
    let root = tempfile::tempdir().unwrap();
    let pages: Vec<Page> = scenario.iter().copied().map(read_part).collect();
    let mut blocks: Vec<(&Page, &Block)> = pages
        .iter()
        .flat_map(|page| {
            page.blocks
                .iter()
                .filter(|b| runs(b))
                .map(move |b| (page, b))
        })
        .collect();
    blocks.sort_by_key(|(page, block)| page.path == pages[0].path && block.heading == "Undo");

    let mut machines = Machines {
        root: root.path(),
        names: BTreeSet::new(),
        ports: BTreeMap::new(),
    };
    let mut script = fs::read_to_string(workspace().join("tests/e2e/manual/machines.sh")).unwrap();
    for (page, block) in blocks {
        for (machine, commands) in by_machine(&block.text) {
            script += &format!(
                "echo \"=== {}:{} on {machine}, after $SECONDS s\"\n",
                page.path, block.line
            );
            script += &machines.translate(machine, commands);
        }
    }
    fs::write(root.path().join("script.sh"), script).unwrap();

    let bin = root.path().join("bin");
    fs::create_dir(&bin).unwrap();
    symlink(envoy(), bin.join("envoy")).unwrap();
    for name in ["ikada-cp", "ikada-dp", "ikadactl"] {
        symlink(program(name).unwrap(), bin.join(name)).unwrap();
    }
    let mut bash = Command::new("bash");
    bash.arg("script.sh").current_dir(root.path()).env_clear();
    bash.env(
        "PATH",
        format!("{}:{}", bin.display(), env::var("PATH").unwrap()),
    )
    .env("TMPDIR", root.path());
    bash.env("KUMA_DATAPLANE_RUNTIME_CONCURRENCY", "1")
        .env("KUMA_DATAPLANE_DRAIN_TIME", "1s");
    let mut shell = Process::start(
        "the manual's commands",
        &mut bash,
        &root.path().join("output"),
    )
    .unwrap();
    let succeeded = shell
        .wait(Duration::from_secs(300))
        .await
        .is_ok_and(|status| status.success());
    assert!(
        succeeded,
        "the last block in the output below failed or timed out\n{}",
        machines.logs()
    );
    let output = shell.output();
    println!("{output}");
    let wrong: Vec<String> = pages
        .iter()
        .flat_map(|page| wrong_samples(page, &output))
        .collect();
    assert!(
        wrong.is_empty(),
        "the commands did not print these lines of the samples:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn a_sample_may_differ_only_in_numbers_spaces_and_omissions() {
    let output = "NAME    AGE\nweb (a)   12s\ntook 0.25 ms in all\n";
    assert_eq!(
        not_printed(
            "NAME AGE\n\nweb (a) 3s\ntook 1 ms…\nweb (b) 3s\nNAME\n",
            output
        ),
        ["web (b) 3s", "NAME"]
    );
    assert_eq!(
        not_printed("ca-1 0.3.0\nca-2 0.3.0\nca-1 0.2.0", "ca-1 0.3.0"),
        ["ca-2 0.3.0", "ca-1 0.2.0"]
    );
}

#[tokio::test]
async fn the_quick_start_and_the_mesh_pages_run() {
    run(MESH).await;
}

#[tokio::test]
async fn the_cluster_pages_run() {
    run(CLUSTER).await;
}

#[tokio::test]
async fn the_access_pages_run() {
    run(ACCESS).await;
}

#[tokio::test]
async fn the_zone_pages_run() {
    run(ZONES).await;
}

#[test]
fn the_scenarios_cover_all_commands() {
    let places = |pages: Vec<Page>| {
        let mut found = BTreeSet::new();
        for page in &pages {
            let blocks = page.blocks.iter();
            let checked = blocks.filter(|block| runs(block) || block.language == "output");
            found.extend(checked.map(|block| format!("{}:{}", page.path, block.line)));
        }
        found
    };
    let parts = [MESH, CLUSTER, ACCESS, ZONES].concat();

    let covered = places(parts.into_iter().map(read_part).collect());
    let uncovered = &places(Page::all("docs")) - &covered;

    assert!(
        uncovered.is_empty(),
        "add these blocks to a scenario, or put <!-- not run: REASON --> before them: {uncovered:?}"
    );
}

#[test]
fn the_quick_start_needs_no_setting_and_no_mesh_of_its_own() {
    let page = Page::read("docs/start/quick-start.md");
    let script = String::from_iter(page.blocks.iter().map(|block| block.text.as_str()));

    for part in [
        "IKADA_",
        "KUMA_",
        "--config-file",
        "ikada.io/",
        "type: Mesh\n",
    ] {
        assert!(!script.contains(part), "{part}");
    }
}
