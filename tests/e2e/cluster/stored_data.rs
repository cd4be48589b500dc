//! What each release has stored opens whole. The judge is what that release's own API answered, as
//! `tests/fixtures/releases/README.md` describes.

use anyhow::{Context, Result, ensure};
use ikada_harness::{Global, Node, Zone, ctl_ok, shows, workspace};
use regex::Regex;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::PathBuf, process::Command};
use tempfile::TempDir;

/// With these settings, nothing that a release has stored is dropped for its age.
const AGELESS: [(&str, &str); 3] = [
    ("IKADA_STORE_HISTORY_MAX_AGE", CENTURY),
    ("KUMA_RUNTIME_UNIVERSAL_DATAPLANE_CLEANUP_AGE", CENTURY),
    ("KUMA_RUNTIME_UNIVERSAL_ZONE_RESOURCE_CLEANUP_AGE", CENTURY),
];
const CENTURY: &str = "876000h";

/// The releases of the manual's table. Of 0.1.0, `ikada-raft` has a directory.
fn releases() -> Result<Vec<String>> {
    let page = fs::read_to_string(workspace().join("docs/reference/upgrade-notes.md"))?;
    let versions: Vec<String> = Regex::new(r"(?m)^\| (\d+\.\d+\.\d+) \|")?
        .captures_iter(&page)
        .map(|row| row[1].to_owned())
        .filter(|version| version != "0.1.0")
        .collect();
    ensure!(versions.len() >= 5, "the table has only {versions:?}");
    Ok(versions)
}

/// The unpacked files of one release.
struct ReleaseFixture {
    version: String,
    dir: TempDir,
}

impl ReleaseFixture {
    fn unpack(version: String) -> Result<ReleaseFixture> {
        let dir = tempfile::tempdir()?;
        let archive = workspace().join(format!("tests/fixtures/releases/{version}.tar.xz"));
        let mut python = Command::new("python3");
        // The default filter drops the modes of directories.
        python.args(["-m", "tarfile", "--filter=tar", "--extract"]);
        python.arg(archive);

        let status = python.arg(dir.path()).status()?;
        ensure!(status.success(), "release {version} has no fixture");
        Ok(ReleaseFixture { version, dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn argument(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Replaces the data directory of a node by its backup.
    async fn restore(&self, node: &str) -> Result<()> {
        let data = self.argument(&format!("{node}/data"));
        let backup = self.argument(&format!("{node}/backup.ikada"));
        fs::remove_dir_all(&data)?;

        let restore = ["cluster", "snapshot", "restore", "--yes", "--data-dir"];
        ctl_ok(None, &[&restore[..], &[&data, &backup]].concat()).await;
        Ok(())
    }

    /// Starts and checks the global, and then the zone. The global is left stopped, so it cannot
    /// give the zone anything that this has lost.
    async fn check_global_and_zone(&self) -> Result<(Global, Zone)> {
        let mut global = Global::start(self.dir.path(), &AGELESS).await?;
        self.check_answers("global", &global.cp).await?;
        self.check_user_token(&global.cp).await?;
        global.cp.process.kill();

        let address = format!("grpcs://localhost:{}", global.kds_port);
        let ca = global.ca_file().await?;
        let token = self.argument("zone.token");
        let link = [
            ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
            ("KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE", ca.as_str()),
            ("KUMA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH", token.as_str()),
        ];
        let zone = Zone::start(self.dir.path(), "east", &[link, AGELESS].concat()).await?;
        self.check_answers("east", &zone.cp).await?;
        Ok((global, zone))
    }

    async fn check_answers(&self, name: &str, node: &Node) -> Result<()> {
        let recorded = fs::read(self.path(name).join("answers.json"))?;
        let recorded: BTreeMap<String, Vec<Value>> = serde_json::from_slice(&recorded)?;
        ensure!(recorded.len() > 10, "too few lists were recorded");

        let mut lost = Vec::new();
        for (path, old_items) in &recorded {
            let answer = node.api.get(path).await?.json()?;
            let items = answer["items"].as_array().context(path.clone())?;
            for old in old_items {
                let place = format!("{} {}", old["type"], old["name"]);
                match items.iter().find(|item| identity(item) == identity(old)) {
                    None => lost.push(format!("{place} is missing from {path}")),
                    Some(_) if is_renewed_with_time(old) => {}
                    Some(item) => find_losses(&place, old, item, &mut lost),
                }
            }
        }
        ensure!(lost.is_empty(), "{name} of {}: {lost:#?}", self.version);

        let timeouts = node.api.get("/meshtimeouts").await?.text;
        ensure!(!timeouts.contains("deleted-in-"), "a deletion was undone");
        Ok(())
    }

    async fn check_user_token(&self, node: &Node) -> Result<()> {
        let token = fs::read_to_string(self.path("user.token"))?;
        let bearer = format!("Bearer {}", token.trim());
        let headers = [("authorization", bearer.as_str())];

        let user = node.api.request_with("GET", "/who-am-i", None, &headers);
        let user = user.await?.json()?;
        ensure!(user["name"] == "jane", "{}: {user}", self.version);
        Ok(())
    }
}

/// What tells a resource, or a change in the history, from the others of its list.
fn identity(item: &Value) -> [&Value; 4] {
    ["type", "mesh", "name", "revision"].map(|field| &item[field])
}

/// Whether an item has the certificate of a CA that lasts ten years, and is renewed before that.
fn is_renewed_with_time(item: &Value) -> bool {
    let name = item["name"].as_str().unwrap_or_default();
    let is_identity_trust = item["type"] == "MeshTrust" && name.starts_with("till");
    is_identity_trust || name.ends_with("-root-ca") || name == "envoy-admin-ca"
}

/// Lists what the old answer has and the new one lacks. A later release may show more fields.
/// A node derives `conditions` again, in today's words and by today's date.
fn find_losses(place: &str, old: &Value, new: &Value, lost: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(fields), _) => {
            for (name, field) in fields.iter().filter(|(name, _)| *name != "conditions") {
                find_losses(&format!("{place}.{name}"), field, &new[name], lost);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                find_losses(&format!("{place}[{index}]"), old, new, lost);
            }
        }
        _ if old == new => {}
        _ => lost.push(format!("{place} was {old}, and is {new}")),
    }
}

#[tokio::test]
async fn the_directories_of_every_release_open_whole_and_the_zone_syncs_again() -> Result<()> {
    for version in releases()? {
        let fixture = ReleaseFixture::unpack(version)?;
        let (mut global, zone) = fixture.check_global_and_zone().await?;

        // The zone connects with the token that the release has issued.
        global.cp.restart().await?;
        let secret = json!({"type": "GlobalSecret", "name": "later", "data": "bmV3"});
        global.cp.api.apply(&secret).await?;
        shows(&zone.cp, "/global-secrets/later", |_| true).await?;

        fixture.check_answers("global", &global.cp).await?;
        fixture.check_answers("east", &zone.cp).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_backups_of_every_release_are_restored_whole() -> Result<()> {
    for version in releases()? {
        let fixture = ReleaseFixture::unpack(version)?;
        fixture.restore("global").await?;
        fixture.restore("east").await?;

        fixture.check_global_and_zone().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_encrypted_directory_of_every_release_opens() -> Result<()> {
    for version in releases()? {
        let fixture = ReleaseFixture::unpack(version)?;
        let keys = fixture.argument("encryption-keys");
        let settings = [
            ("KUMA_MODE", "global"),
            ("IKADA_STORE_ENCRYPTION_KEY_FILE", keys.as_str()),
        ];

        let node = Node::start(&fixture.path("encrypted"), &settings, &[]).await?;

        let secret = node.api.get("/global-secrets/note").await?.json()?;
        assert_eq!(secret["data"], "bm90IGEgc2VjcmV0", "{}", fixture.version);
    }
    Ok(())
}
