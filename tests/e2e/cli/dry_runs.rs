//! A dry run says what would happen, and changes neither a node's Raft log nor a file.

use ikada_harness::{Cluster, Global, Node, WAIT_LIMIT, Wait, Zone, api_url, program, resources};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use tempfile::TempDir;
use tokio::process::Command;

/// A node has stored all that it derives from a write once its log has not grown for this long.
const QUIET_TIME: Duration = Duration::from_secs(2);
const TOKEN_ID: &str = "0e120ec9-6b42-495d-9758-07b59fe86fb9";
const LEGACY_MESH: &str = "
{type: Mesh, name: old, mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}
---
type: Dataplane
mesh: old
name: web-1
networking:
  address: 192.0.2.1
  inbound: [{port: 8080, tags: {kuma.io/service: web, kuma.io/protocol: http}}]
---
type: TrafficPermission
mesh: old
name: web
sources: [{match: {kuma.io/service: cart}}]
destinations: [{match: {kuma.io/service: web}}]
";

/// Runs `ikadactl` without a terminal, in a folder that also has its configuration file.
struct OperatorShell<'a> {
    cp: &'a Node,
    dir: TempDir,
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(read_files(&path));
            all.insert(path, Vec::new());
        } else if !path.ends_with("LOCK") {
            // A reader of a data directory puts its process id into the lock.
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}

impl<'a> OperatorShell<'a> {
    fn new(cp: &'a Node) -> Self {
        OperatorShell {
            cp,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Returns all that the command prints.
    async fn run(&self, line: &str, code: i32) -> String {
        let output = Command::new(program("ikadactl").unwrap())
            .args(["--config-file", "config", "--address", &api_url(self.cp)])
            .args(line.split(' '))
            .env("VISUAL", "sed -i s/Allow/Deny/")
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .output()
            .await
            .unwrap();

        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        printed
    }

    async fn applied_index(&self) -> u64 {
        let status = self.cp.api.get("/cluster").await.unwrap().json().unwrap();
        let members = status["members"].as_array().unwrap().iter();
        members
            .filter_map(|it| it["applied"].as_u64())
            .max()
            .unwrap()
    }

    async fn count_records(&self) -> u64 {
        let saved = self
            .run("cluster snapshot save all --overwrite -o json", 0)
            .await;
        let saved: Value = serde_json::from_str(&saved).unwrap();
        saved["resources"].as_u64().unwrap()
    }

    async fn settle(&self) {
        let wait = Wait::new("the log stops growing", WAIT_LIMIT);
        loop {
            let before = self.applied_index().await;
            tokio::time::sleep(QUIET_TIME).await;
            if self.applied_index().await == before {
                return;
            }
            wait.retry(&format!("index {before}")).await.unwrap();
        }
    }

    /// Runs each command as a dry run, with and without `--yes`, and expects its text.
    async fn assert_dry_runs(&self, code: i32, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            for flags in ["--dry-run", "--dry-run --yes"] {
                let line = format!("{line} {flags}");
                let index = self.applied_index().await;
                let files = read_files(self.dir.path());

                let printed = self.run(&line, code).await;

                assert!(printed.contains(expected), "{line}: {printed}");
                assert_eq!(self.applied_index().await, index, "{line}");
                assert!(read_files(self.dir.path()) == files, "{line}");
            }
        }
    }
}

#[tokio::test]
async fn dry_runs_change_no_resource_token_or_ca() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let shell = OperatorShell::new(&cp);
    let denial = resources::permission("Deny");
    for resource in [&resources::mesh(), &denial, &resources::permission("Allow")] {
        cp.api.apply(resource).await.unwrap();
    }
    fs::write(shell.dir.path().join("deny.json"), denial.to_string()).unwrap();
    let revoke = format!("token revoke {TOKEN_ID} --kind user");
    shell.settle().await;

    let accepted = [
        ("apply -f deny.json", "1 resource would change"),
        ("edit meshtrafficpermission all", "1 resource would change"),
        ("delete -f deny.json", "Deleted (dry run)"),
        ("rollback meshtrafficpermission all", "would return"),
        (&revoke, "Would add the id"),
        ("enroll web --port 80", "sidecars of the service \"web\""),
        (
            "enroll web --port 80 --adopt",
            "make the service permissive",
        ),
        ("adopt start web", "would change"),
        ("enroll --ingress", "token for ingresses"),
        ("enroll --node", "Would store and print"),
        ("enroll --rotate-key", "Would create a new key"),
        ("enroll --delete-old-keys", "Would delete the old keys"),
        ("ca start", "a new builtin CA beside ca-1"),
        ("ca rotate", "the Secret default.ca-builtin-key-ca-1"),
        (
            "ca rotate --cluster",
            "GlobalSecret user-token-signing-key-1",
        ),
    ];
    shell.assert_dry_runs(0, &accepted).await;
    let rejected = [
        ("ca switch", "no rotation is under way"),
        (
            "ca start --cert-file deny.json --key-file deny.json",
            "provided.",
        ),
        ("enroll --zone west", "on a global"),
        ("adopt allow web 192.0.2.9", "--port"),
        ("adopt strict web", "no sidecar of the service"),
        ("cluster remove 1 --force", "the only voter"),
        ("cluster transfer-leader", "another voter"),
    ];
    shell.assert_dry_runs(1, &rejected).await;

    let before = shell.applied_index().await;
    shell.run("ca start", 0).await;
    shell.settle().await;
    assert!(shell.applied_index().await > before);

    let accepted = [("ca switch", "from ca-2"), ("ca abort", "delete ca-2")];
    shell.assert_dry_runs(0, &accepted).await;
    let rejected = [("ca finish", "switch first"), ("ca rotate", "under way")];
    shell.assert_dry_runs(1, &rejected).await;

    shell.run("ca switch --yes", 0).await;
    shell.settle().await;

    shell
        .assert_dry_runs(0, &[("ca finish", "Would delete ca-1")])
        .await;
}

#[tokio::test]
async fn dry_runs_change_no_member_or_setting_of_a_cluster() {
    let cluster = Cluster::start(3).await.unwrap();
    let shell = OperatorShell::new(&cluster.nodes[0]);
    let token = shell
        .run("cluster join-token create --learner -o json", 0)
        .await;
    let token: Value = serde_json::from_str(&token).unwrap();
    let id = token["id"].as_str().unwrap();
    let mut learner = cluster
        .launch("cp-4", token["token"].as_str().unwrap())
        .unwrap();
    learner.ready().await.unwrap();
    shell.settle().await;

    let accepted = [
        ("cluster remove cp-3 --force", "The voters would be"),
        ("cluster remove cp-4 -o json", "\"dryRun\": true"),
        ("cluster promote cp-4 --force", "one of 4 voters"),
        ("cluster transfer-leader", "to one of"),
        ("cluster transfer-leader cp-2", "(cp-2)"),
        ("cluster join-token create --uses 2", "uses: 2"),
        (&format!("cluster join-token revoke {id}"), "Would revoke"),
        (&format!("token revoke {id} --kind join"), "Would revoke"),
        ("cluster adopt-ca", "shared CA"),
        ("cluster tune --reset", "Would reset"),
    ];
    shell.assert_dry_runs(0, &accepted).await;

    let rejected = [
        ("cluster remove cp-3", "--force"),
        ("cluster remove 99", "not a member"),
        ("cluster promote cp-4", "--force"),
        ("cluster transfer-leader cp-4", "leader"),
        ("cluster join-token revoke 00", "no join token"),
    ];
    shell.assert_dry_runs(1, &rejected).await;
    for (line, expected) in rejected {
        let printed = shell.run(&format!("{line} --yes"), 1).await;
        assert!(printed.contains(expected), "{line}: {printed}");
    }
}

/// The measurement appends empty entries to the log, so this counts the stored records instead.
#[tokio::test]
async fn tuned_settings_are_stored_with_yes_and_not_in_a_dry_run() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let shell = OperatorShell::new(&cp);
    shell.settle().await;
    let before = shell.count_records().await;

    let printed = shell.run("cluster tune --apply --yes --dry-run", 0).await;

    assert!(printed.contains("PROPOSED"), "{printed}");
    assert_eq!(shell.count_records().await, before);

    shell.run("cluster tune --yes", 0).await;

    assert!(shell.count_records().await > before);
}

#[tokio::test]
async fn dry_runs_change_no_data_directory_or_saved_login() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let shell = OperatorShell::new(&cp);
    shell.settle().await;
    let token = shell
        .run(
            "generate user-token --name ann --group team --valid-for 1h",
            0,
        )
        .await;
    fs::write(shell.dir.path().join("token"), token).unwrap();
    for line in [
        "cluster snapshot save backup",
        "cluster snapshot restore backup --data-dir used --copy",
        "login --token-file token --name saved",
    ] {
        shell.run(line, 0).await;
    }

    let accepted = [
        (
            "cluster snapshot restore backup --data-dir new",
            "Would restore",
        ),
        (
            "cluster recover --data-dir used",
            "Would make a new cluster",
        ),
        ("config control-planes add --name other", "Would save"),
        ("config control-planes switch --name local", "Would switch"),
        ("config control-planes remove --name saved", "Would remove"),
        (
            "login --token-file token --name other",
            "Would save the login",
        ),
        ("logout", "Would remove the saved token"),
        ("logout --user ann", "Would end all sessions"),
    ];
    shell.assert_dry_runs(0, &accepted).await;

    let rejected = [
        (
            "cluster snapshot restore backup --data-dir used",
            "not empty",
        ),
        ("config control-planes switch --name other", "there is no"),
        ("login", "no OIDC provider"),
    ];
    shell.assert_dry_runs(1, &rejected).await;
}

#[tokio::test]
async fn a_conversion_is_written_with_yes_and_not_in_a_dry_run() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let shell = OperatorShell::new(&cp);
    fs::write(shell.dir.path().join("old.yaml"), LEGACY_MESH).unwrap();
    shell.run("apply -f old.yaml", 0).await;
    shell.settle().await;
    shell.run("convert -m old --steps saved", 0).await;

    let accepted = [
        ("convert -m old", "MeshTrafficPermission"),
        ("convert -m old --apply", "would change"),
        ("convert -m old --steps new", "Would save these steps"),
        ("convert -m old --steps saved --step 1", "Would wait"),
    ];
    shell.assert_dry_runs(0, &accepted).await;

    shell.run("apply -f saved/step-1", 0).await;
    shell.run("convert --steps saved --step 1 --yes", 0).await;
    shell.settle().await;

    let accepted = [
        ("convert --steps saved --step 2", "would change"),
        ("convert --steps saved --undo 1", "saved/undo-1"),
    ];
    shell.assert_dry_runs(0, &accepted).await;

    shell.run("convert -m old --yes", 0).await;
    shell.run("get traffic-permission web -m old", 1).await;
}

#[tokio::test]
async fn a_zone_neither_joins_nor_leaves_in_a_dry_run() {
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    let zone = Zone::start(dir.path(), "west", &[]).await.unwrap();
    let shell = OperatorShell::new(&zone.cp);
    let join = format!(
        "zone join --global {} --global-ca-cert-file {}",
        api_url(&global.cp),
        global.ca_file().await.unwrap()
    );
    shell.settle().await;

    shell
        .assert_dry_runs(0, &[(&join, "Nothing was changed")])
        .await;

    // A member writes its insight at any time, so its log is not compared.
    shell.run(&format!("{join} --yes"), 0).await;
    for line in ["zone leave --dry-run", "zone leave --dry-run --yes"] {
        assert!(shell.run(line, 0).await.contains("would stop syncing"));
    }
    assert!(shell.run("zone status", 0).await.contains("is a member"));
}
