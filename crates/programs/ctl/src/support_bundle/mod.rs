//! `support-bundle`: one archive with what is needed to look into a problem, and without secrets.

mod scrub;

use crate::{
    base::{
        args::Root,
        client::Client,
        config::{self, ApiServer, Header},
        inventory::{self, ListedResource},
        lenient, output,
        progress::Step,
        server_config::ServerConfig,
    },
    check,
};
use anyhow::{Context, Result, ensure};
use clap::Args;
use flate2::{Compression, write::GzEncoder};
use ikada_fs::portable::OpenOptionsExt;
use ikada_model::Kind;
use serde::{Serializer, ser::SerializeSeq};
use serde_json::Value;
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

/// The most bytes that are taken from the end of a log.
const LOG_BYTES: u64 = 16 << 20;
/// File names, and the paths of the API that fill them.
const PAGES: [(&str, &str); 5] = [
    ("version", "/"),
    ("config", "/config"),
    ("cluster", "/cluster"),
    ("zone", "/zone"),
    ("propagation", "/_propagation"),
];

/// `support-bundle`.
#[derive(Debug, Args)]
#[command(
    after_help = "The archive has the findings of `check`, the cluster's status, the node's settings, and all resources and insights. It works without a quorum.
The data of secrets, private keys, tokens, passwords, the values of headers and the bodies of Envoy patches are removed.
Names, labels and addresses stay. Read the archive before you pass it on.

Examples:
  ikadactl support-bundle
  journalctl -u ikada-cp --since -1h > cp.log && ikadactl support-bundle --log cp.log --diagnostics http://localhost:5680"
)]
pub struct SupportBundle {
    /// File to write [default: ikada-support-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Add the last 16 MiB of a log file, without the secrets in it (repeatable)
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    /// Add the metrics and the readiness of a node, from its diagnostics port (repeatable)
    #[arg(long, value_name = "URL")]
    diagnostics: Vec<String>,
}

/// The archive. `text`, `json` and `resources` are the only ways in, and all remove secrets.
struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    /// What could not be collected.
    errors: Vec<String>,
}

impl Bundle {
    fn append(&mut self, name: &str, clean: &[u8]) -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(clean.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(ikada_model::now().seconds().try_into().unwrap_or(0));
        Ok(self
            .archive
            .append_data(&mut header, format!("ikada-support/{name}"), clean)?)
    }

    fn text(&mut self, name: &str, content: Result<String>) -> Result<()> {
        match content {
            Ok(text) => self.append(name, scrub::text(&text).as_bytes())?,
            Err(e) => self.errors.push(format!("{name}: {e:#}")),
        }
        Ok(())
    }

    fn json(&mut self, name: &str, content: Result<Value>) -> Result<()> {
        match content {
            Ok(mut value) => {
                scrub::json(&mut value);
                self.append(&format!("{name}.json"), format!("{value:#}\n").as_bytes())?;
            }
            Err(e) => self.errors.push(format!("{name}.json: {e:#}")),
        }
        Ok(())
    }

    fn resources(&mut self, kind: Kind, items: Result<Vec<ListedResource>>) -> Result<()> {
        let name = format!("resources/{}.json", kind.descriptor().path);
        match items.and_then(|items| scrubbed_list(kind, items)) {
            Ok(clean) => self.append(&name, &clean)?,
            Err(e) => self.errors.push(format!("{name}: {e:#}")),
        }
        Ok(())
    }

    async fn add_api(&mut self, client: &Client) -> Result<()> {
        let mut is_global = false;
        for (name, path) in PAGES {
            if is_global && name == "zone" {
                continue;
            }
            let answer = client.get(path).await;
            // A node that does not answer would make each further request wait for its timeout.
            let is_silent = answer.is_err();
            let page: Result<Value> = answer.and_then(|answer| answer.ok()?.json());
            is_global |= page
                .as_ref()
                .is_ok_and(|page| lenient::read::<ServerConfig>(page).is_global());
            self.json(name, page)?;
            if is_silent {
                return Ok(());
            }
        }
        let meshes = match inventory::meshes(client).await {
            Ok(meshes) => meshes,
            Err(e) => return self.json("resources", Err(e)),
        };
        for kind in Kind::all().filter(|kind| !kind.descriptor().path.is_empty()) {
            let items = inventory::of_kind(client, kind, &meshes)
                .await
                .map(Option::unwrap_or_default);
            if !items.as_ref().is_ok_and(Vec::is_empty) {
                self.resources(kind, items)?;
            }
        }
        Ok(())
    }

    async fn collect(&mut self, root: &Root, args: &SupportBundle) -> Result<()> {
        let report = check::report(root).await.unwrap_or_else(|report| report);
        self.text("check.txt", Ok(check::text(&report)))?;
        self.json("check", Ok(serde_json::to_value(&report)?))?;
        let mut api = config::target(root)?;
        api.headers.push(Header {
            key: "ikada-read".to_owned(),
            value: root.read.clone().unwrap_or_else(|| "stale".to_owned()),
        });
        let trust = ApiServer {
            ca_cert_file: api.ca_cert_file.clone(),
            skip_verify: api.skip_verify,
            ..ApiServer::default()
        };
        self.add_api(&Client::to(api, root.api_timeout)?).await?;
        for (number, url) in (1..).zip(&args.diagnostics) {
            let client = Client::to(
                ApiServer {
                    url: url.clone(),
                    ..trust.clone()
                },
                root.api_timeout,
            )?;
            for page in ["ready", "metrics"] {
                let answer = client.get(&format!("/{page}")).await;
                self.text(
                    &format!("diagnostics/{number}-{page}.txt"),
                    answer.map(|answer| format!("# {url}: {}\n{}", answer.status, answer.body)),
                )?;
            }
        }
        for (number, path) in (1..).zip(&args.log) {
            self.text(
                &format!(
                    "logs/{number}-{}",
                    path.file_name().unwrap_or_default().to_string_lossy()
                ),
                tail(path),
            )?;
        }
        if !self.errors.is_empty() {
            self.text("errors.txt", Ok(self.errors.join("\n") + "\n"))?;
        }
        Ok(())
    }
}

/// The resources as a JSON array without their secrets. It parses one at a time.
fn scrubbed_list(kind: Kind, items: Vec<ListedResource>) -> Result<Vec<u8>> {
    let step = Step::counted(format!("Removing secrets from {kind}"), items.len());
    let mut writer = serde_json::Serializer::pretty(Vec::new());
    let mut list = writer.serialize_seq(Some(items.len()))?;
    for item in items {
        let mut resource = item.parse()?;
        scrub::json(&mut resource);
        list.serialize_element(&resource)?;
        step.advance(1);
    }
    list.end()?;

    let mut text = writer.into_inner();
    text.push(b'\n');
    Ok(text)
}

/// The end of a log. A cut may fall into a secret, so the text then starts at the first line that
/// has a space, which no line of a key has.
fn tail(path: &Path) -> Result<String> {
    let mut file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let skipped = file.metadata()?.len().saturating_sub(LOG_BYTES);
    if skipped > 0 {
        file.seek(SeekFrom::Start(skipped))?;
    }
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(if skipped == 0 {
        text.into_owned()
    } else {
        text.split_inclusive('\n')
            .skip(1)
            .skip_while(|line| !line.contains(' '))
            .collect()
    })
}

/// `ikadactl support-bundle`.
///
/// # Errors
/// The file exists or cannot be written. What cannot be collected is only noted in the archive.
pub async fn run(root: &Root, args: &SupportBundle) -> Result<()> {
    let time: String = ikada_model::now()
        .to_string()
        .chars()
        .take(19)
        .filter(|c| !matches!(c, '-' | ':'))
        .collect();
    let path = args
        .file
        .clone()
        .unwrap_or_else(|| format!("ikada-support-{time}Z.tar.gz").into());
    ensure!(
        !path.exists(),
        "{} exists: choose another name",
        path.display()
    );
    let failed = || format!("cannot write {}", path.display());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .with_context(failed)?;
    let mut bundle = Bundle {
        archive: tar::Builder::new(GzEncoder::new(file, Compression::fast())),
        errors: Vec::new(),
    };
    let collected = bundle.collect(root, args).await;
    let Bundle { archive, errors } = bundle;
    if let Err(e) = collected.and_then(|()| Ok(archive.into_inner()?.finish()?.sync_all()?)) {
        std::fs::remove_file(&path).ok();
        return Err(e).with_context(failed);
    }
    errors
        .iter()
        .take(5)
        .for_each(|error| output::warn(&format!("not collected: {error}")));
    output::line(&format!("wrote {}", path.display()))
}
