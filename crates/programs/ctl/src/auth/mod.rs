//! `ikadactl auth`: who the user is, and what the user may do.

pub mod login;

use crate::base::{
    args::Root,
    client::{self, Client, encode},
    output, table,
};
use anyhow::{Context, anyhow, bail};
use clap::{Args, Subcommand};
use ikada_api_types::auth::{AccessAnswer, AccessQuestion, Permissions, Principal, Verdict};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{path::PathBuf, process::ExitCode};

/// `auth`.
#[derive(Debug, Args)]
pub struct Auth {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Ask whether an action is allowed
    #[command(after_help = CAN_I_EXAMPLES)]
    CanI(CanI),
    /// Show the name and the groups that the control plane knows you by
    #[command(after_help = "Examples:\n  ikadactl auth whoami")]
    Whoami,
}

const CAN_I_EXAMPLES: &str = "The answer is yes (exit code 0), no (2), or some (3) if it depends \
                              on the mesh, the name or the content.

Examples:
  ikadactl auth can-i create meshtimeouts
  ikadactl auth can-i delete meshtrafficpermission allow-web --mesh shop
  ikadactl auth can-i generate-dataplane-token
  ikadactl auth can-i -f policy.yaml
  ikadactl auth can-i --list --as jane --as-group team-web";

#[derive(Debug, Args)]
struct CanI {
    /// read, create, update, delete, inspect, administer-cluster, or another access value of an
    /// AccessRole, such as view-stats
    #[arg(required_unless_present_any = ["list", "file"], conflicts_with_all = ["list", "file"])]
    action: Option<String>,
    /// Resource type, for read, create, update and delete
    #[arg(value_name = "TYPE")]
    kind: Option<String>,
    /// Name of the resource [default: any]
    name: Option<String>,
    /// Mesh
    #[arg(short, long, default_value = "default")]
    mesh: String,
    /// Ask about all meshes
    #[arg(short = 'A', long, conflicts_with = "mesh")]
    all_meshes: bool,
    /// Ask whether the resources of this file may be applied
    #[arg(short, long, value_name = "FILE", conflicts_with = "list")]
    file: Option<PathBuf>,
    /// List everything that is allowed
    #[arg(long)]
    list: bool,
    /// Ask for another user (administrators only)
    #[arg(long = "as", value_name = "USER")]
    as_user: Option<String>,
    /// A group of that user; repeatable
    #[arg(long, value_name = "GROUP", requires = "as_user")]
    as_group: Vec<String>,
}

async fn request<T: DeserializeOwned>(
    client: &Client,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> anyhow::Result<T> {
    let answer = client.call(method, path, body).await?;
    if answer.status == reqwest::StatusCode::NOT_FOUND && !answer.is_absent() {
        bail!(
            "{} has no {path}: it is Kuma, an older Ikada, or not the address of the API",
            client.address()
        );
    }
    serde_json::from_value(answer.ok()?.json()?)
        .with_context(|| format!("the answer to {path} cannot be read"))
}

fn describe(user: &Principal) -> String {
    ikada_model::escape::escape(&format!(
        "{} (groups: {})",
        user.name,
        user.groups.join(", ")
    ))
    .into_owned()
}

fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Yes => "yes",
        Verdict::Some => "some",
        Verdict::No => "no",
    }
}

fn exit_code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Yes => ExitCode::SUCCESS,
        Verdict::No => ExitCode::from(2),
        Verdict::Some => ExitCode::from(3),
    }
}

/// `ikadactl auth`.
///
/// # Errors
/// A call fails, or the question is not valid.
pub async fn run(root: &Root, args: &Auth) -> anyhow::Result<ExitCode> {
    let client = Client::new(root)?;
    match &args.what {
        What::Whoami => output::line(&describe(
            &request(&client, Method::GET, "/who-am-i", None).await?,
        ))
        .map(|()| ExitCode::SUCCESS),
        What::CanI(args) if args.list => args.print_all(&client).await.map(|()| ExitCode::SUCCESS),
        What::CanI(args) => args.answer(&client).await.map(exit_code),
    }
}

impl CanI {
    async fn ask(&self, client: &Client, question: AccessQuestion) -> anyhow::Result<AccessAnswer> {
        let user = self.as_user.clone().map(|name| Principal {
            name,
            groups: self.as_group.clone(),
        });
        request(
            client,
            Method::POST,
            "/auth/can-i",
            Some(&serde_json::to_value(AccessQuestion { user, ..question })?),
        )
        .await
    }

    async fn answer(&self, client: &Client) -> anyhow::Result<Verdict> {
        if let Some(file) = &self.file {
            let text = ikada_fs::read_text(file)
                .with_context(|| format!("cannot read {}", file.display()))?;
            return self
                .answer_for_documents(client, &text)
                .await
                .with_context(|| file.display().to_string());
        }
        let access = match self
            .action
            .as_deref()
            .unwrap_or_default()
            .to_ascii_uppercase()
            .replace('-', "_")
        {
            word if ["GET", "LIST", "WATCH"].contains(&word.as_str()) => "READ".to_owned(),
            word => word,
        };
        let kind = self
            .kind
            .as_deref()
            .map(client::kind)
            .transpose()?
            .map(|kind| kind.name().to_owned());
        if kind.is_none() && ["READ", "CREATE", "UPDATE", "DELETE"].contains(&access.as_str()) {
            bail!(
                "name a resource type, as in `ikadactl auth can-i {} meshtimeouts`",
                access.to_ascii_lowercase()
            );
        }
        let mesh = (!self.all_meshes).then(|| self.mesh.clone());
        let answer = self
            .ask(
                client,
                AccessQuestion {
                    access,
                    kind,
                    mesh,
                    name: self.name.clone(),
                    ..AccessQuestion::default()
                },
            )
            .await?;
        output::line(word(answer.allowed))?;
        Ok(answer.allowed)
    }

    async fn answer_for_documents(&self, client: &Client, text: &str) -> anyhow::Result<Verdict> {
        let mut documents =
            ikada_model::yaml::parse_documents(text).map_err(|error| anyhow!("{error}"))?;
        documents.retain(|document| !document.is_null());
        if documents.is_empty() {
            bail!("it has no resources");
        }
        let mut overall = Verdict::Yes;
        for document in documents {
            let id = ["type", "name"]
                .map(|field| document[field].as_str().unwrap_or_default())
                .join(" ");
            let answer = self
                .ask(
                    client,
                    AccessQuestion {
                        resource: Some(document),
                        ..AccessQuestion::default()
                    },
                )
                .await
                .context(id.clone())?;
            let reason = answer
                .reason
                .map(|reason| format!(" ({reason})"))
                .unwrap_or_default();
            output::line(&output::shown(&format!(
                "{id}: {}{reason}",
                word(answer.allowed)
            )))?;
            if answer.allowed != Verdict::Yes {
                overall = Verdict::No;
            }
        }
        Ok(overall)
    }

    async fn print_all(&self, client: &Client) -> anyhow::Result<()> {
        let mesh = (!self.all_meshes).then_some(("mesh", &self.mesh));
        let user = self
            .as_user
            .iter()
            .map(|name| ("as", name))
            .chain(self.as_group.iter().map(|group| ("asGroup", group)));
        let query: Vec<String> = mesh
            .into_iter()
            .chain(user)
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let all: Permissions = request(
            client,
            Method::GET,
            &format!("/auth/permissions?{}", query.join("&")),
            None,
        )
        .await?;
        let mut types: Vec<Vec<String>> = Vec::new();
        for (name, allowed) in &all.types {
            let verdicts = [allowed.read, allowed.create, allowed.update, allowed.delete];
            if verdicts != [Verdict::No; 4] {
                types.push(
                    [name.as_str()]
                        .into_iter()
                        .chain(verdicts.map(word))
                        .map(str::to_owned)
                        .collect(),
                );
            }
        }
        let actions: Vec<Vec<String>> = all
            .actions
            .iter()
            .map(|(name, allowed)| vec![name.clone(), word(*allowed).to_owned()])
            .collect();
        let types = table::render(&["TYPE", "READ", "CREATE", "UPDATE", "DELETE"], &types);
        let actions = table::render(&["ACTION", "ALLOWED"], &actions);
        output::write(format!("{}\n\n{types}\n{actions}", describe(&all.user)).as_bytes())
    }
}
