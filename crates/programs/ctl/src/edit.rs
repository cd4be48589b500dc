//! `edit`: changes a resource in an editor. The write is conditional, so it never overwrites
//! somebody else's change.

use crate::base::{
    args::Root,
    batch,
    client::{Client, kind},
    config::{self, Header},
    consent::ConsentFlags,
    drains::{Forecast, needs_forecast},
    effect::{split_warnings, warn_if_idle},
    fields::without_read_only_fields,
    names::locate_existing,
    output, progress, typed,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use ikada_api_types::batch::{BatchRequest, Precondition};
use reqwest::StatusCode;
use serde_json::Value;
use std::{
    fs,
    path::Path,
    process::{Command, ExitStatus},
};

/// Starts each line that this command adds to the file.
const NOTE: &str = "#! ";

/// `edit`.
#[derive(Debug, Args)]
#[command(
    after_help = "The editor is $VISUAL, $EDITOR or vi. If the control plane rejects the \
                  resource, the editor opens again with the reason.
If somebody else has changed the resource meanwhile, nothing is written, and your version stays in \
                  a file.

Examples:
  ikadactl edit mesh default
  EDITOR=nano ikadactl edit meshtimeout slow -m demo"
)]
pub struct Edit {
    /// Type, singular or plural: mesh, dataplane, meshtimeout, ...
    #[arg(value_name = "TYPE")]
    kind: String,
    /// Name of the resource
    name: String,
    /// Mesh of the resource
    #[arg(short, long, default_value = "default")]
    mesh: String,
    #[command(flatten)]
    consent: ConsentFlags,
}

/// Runs the editor through the shell, because the variable may hold arguments, as in `code --wait`.
fn run_editor(editor: &str, file: &Path) -> std::io::Result<ExitStatus> {
    let _pause = progress::pause();
    #[cfg(unix)]
    return Command::new("/bin/sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file)
        .status();
    #[cfg(windows)]
    return std::os::windows::process::CommandExt::raw_arg(
        &mut Command::new("cmd"),
        format!("/S /C \"{editor} \"{}\"\"", file.display()),
    )
    .status();
}

/// Opens the text in the editor, below the notes. Returns what was saved, without notes.
fn in_editor(file: &Path, notes: &str, text: &str) -> Result<String> {
    let notes: String = notes
        .lines()
        .map(|line| format!("{NOTE}{line}\n"))
        .collect();
    fs::write(file, notes + text).with_context(|| format!("cannot write {}", file.display()))?;
    let editor = ["VISUAL", "EDITOR"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|editor| !editor.trim().is_empty());
    let editor = editor.unwrap_or_else(|| if cfg!(windows) { "notepad" } else { "vi" }.to_owned());
    let status = run_editor(&editor, file).context("cannot start the editor")?;
    ensure!(status.success(), "the editor {editor:?} failed ({status})");
    let saved =
        ikada_fs::read_text(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(saved
        .split_inclusive('\n')
        .skip_while(|line| line.starts_with(NOTE))
        .collect())
}

/// The resource in the edited text. It is `None` if the text is empty.
fn parse(text: &str, original: &Value) -> Result<Option<Value>> {
    let mut documents = ikada_model::yaml::parse_documents(text).map_err(|e| anyhow!("{e}"))?;
    documents.retain(|document| !document.is_null());
    ensure!(documents.len() <= 1, "the file must hold one resource");
    let Some(edited) = documents.pop() else {
        return Ok(None);
    };
    for field in ["type", "mesh", "name"] {
        ensure!(
            edited[field] == original[field],
            "{field} cannot be changed; use `ikadactl apply` to create another resource"
        );
    }
    Ok(Some(edited))
}

/// The batch with which the control plane checks an edit without storing it.
fn dry_run_batch(edited: Value, etag: Option<String>) -> Result<BatchRequest> {
    let id = typed::decode(&edited)?;
    Ok(BatchRequest {
        resources: vec![edited],
        preconditions: vec![Precondition { id, etag }],
        dry_run: true,
        ..Default::default()
    })
}

/// `ikadactl edit`.
///
/// # Errors
/// The resource cannot be read or written. Changes that were not written stay in a file, which the
/// error names.
pub async fn run(root: &Root, args: &Edit) -> Result<()> {
    let kind = kind(&args.kind)?;
    let client = Client::new(root)?;
    let path = locate_existing(&client, kind, &args.mesh, &args.name).await?;
    let response = client
        .stream(&path)
        .await
        .with_context(|| format!("cannot read {kind} {:?}", args.name))?;
    let mut api = config::target(root)?;
    // Kuma sends no ETag, and there the last writer wins.
    let etag = response
        .headers()
        .get("etag")
        .and_then(|etag| etag.to_str().ok())
        .map(str::to_owned);
    api.headers.extend(etag.as_deref().map(|etag| Header {
        key: "if-match".to_owned(),
        value: etag.to_owned(),
    }));
    let conditional = Client::to(api, root.api_timeout)?;
    let original = without_read_only_fields(
        response
            .json()
            .await
            .context("the control plane's answer is not a resource")?,
    );

    let mut directory = tempfile::Builder::new();
    // The resource may be a secret, so only this user can enter the directory. On Windows each user
    // has a temporary folder.
    #[cfg(unix)]
    directory.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let directory = directory
        .prefix("ikadactl-edit-")
        .tempdir()
        .context("cannot create a temporary directory")?;
    let file = directory.path().join("resource.yaml");
    let mut text = output::resource_yaml(&original)?;
    let mut rejection = None::<anyhow::Error>;
    let instruction = if args.consent.dry_run {
        "Save and quit to check the change, which is not stored (--dry-run)."
    } else {
        "Save and quit to apply. An empty or unchanged file cancels."
    };
    let failure = loop {
        let notes = rejection
            .as_ref()
            .map_or_else(|| instruction.to_owned(), |e| format!("{e:#}"));
        let saved = match in_editor(&file, &notes, &text) {
            Ok(saved) => saved,
            Err(e) => break e,
        };
        if let Some(e) = rejection.take().filter(|_| saved == text) {
            break e;
        }
        text = saved;
        let edited = match parse(&text, &original) {
            Ok(Some(edited)) if edited != original => edited,
            Ok(_) => return output::line("nothing was changed"),
            Err(e) => {
                rejection = Some(e);
                continue;
            }
        };
        if needs_forecast(kind)
            && let Ok(request) = dry_run_batch(edited.clone(), etag.clone())
        {
            Forecast::ask(&client, request).await.warn();
        }

        let sent = if args.consent.dry_run {
            client
                .post("/_batch", &dry_run_batch(edited, etag.clone())?)
                .await
        } else {
            conditional.put(&path, &edited).await
        };
        let answer = match sent {
            Ok(answer) if answer.status == StatusCode::PRECONDITION_FAILED => {
                break anyhow!("somebody else has changed {kind} {:?} meanwhile", args.name);
            }
            Ok(answer) => answer,
            Err(e) => break e,
        };
        let is_invalid = answer.status == StatusCode::BAD_REQUEST;
        match answer.ok() {
            Ok(answer) if args.consent.dry_run => return batch::print(&answer.decode()?, true),
            Ok(answer) => {
                let (lasting, deferred) = split_warnings(&answer);
                answer
                    .body_warnings()
                    .iter()
                    .map(String::as_str)
                    .chain(lasting)
                    .for_each(output::warn);
                warn_if_idle(&client, kind, &args.name, &path, &deferred).await;
                return output::line(&format!("edited {kind} {:?}", args.name));
            }
            Err(e) if is_invalid => rejection = Some(e),
            Err(e) => break e,
        }
    };
    drop(directory.keep());
    bail!("{failure:#}\nYour version is in {}", file.display())
}
