//! `token`: lists and revokes tokens of every kind.

use crate::base::{
    args::{Output, Root},
    batch,
    claims::TokenClaims,
    client::{Client, encode, item},
    consent::{ConsentFlags, report_dry_run},
    input,
    names::require_mesh,
    output,
    pages::all_items,
    table, typed,
};
use crate::cluster::describe_revocation;
use anyhow::{Context, Result, bail, ensure};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use clap::{Args, Subcommand, ValueEnum};
use ikada_api_types::{
    batch::{BatchRequest, Precondition, ResourceId},
    cluster_status::TokenInfo,
};
use ikada_model::{JsonExt, Key, Kind};
use ikada_pki::token::{KeyScope, RevocationEntry, Revocations, unverified_claims};
use reqwest::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{io::Read, path::PathBuf};

/// The answer of `GET /cluster/join-tokens`.
#[derive(serde::Deserialize)]
struct JoinTokens {
    items: Vec<TokenInfo>,
}

/// How often a list is read and written again because somebody else has changed it.
const ATTEMPTS: usize = 10;
const MAX_FILE_BYTES: u64 = 128 << 10;

/// `token`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  ikadactl token list\n  ikadactl token revoke --file jane.token"
)]
pub struct Token {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// List the join tokens of nodes, and the revoked tokens of all other kinds
    #[command(
        after_help = "The control plane stores no other token. If the audit log is on, it has the \
                      id of each that was issued.

Example:\n  ikadactl token list"
    )]
    List(Output),
    /// Revoke a token, and close its connections
    #[command(
        after_help = "With zones, revoke the tokens of proxies and zones on the global, and any \
                      other where it was issued.
An enrollment token shares its id with all machines that joined with it.

Examples:
  ikadactl token revoke --file jane.token
  ikadactl token revoke 0e120ec9-6b42-495d-9758-07b59fe86fb9 --kind dataplane --mesh shop"
    )]
    Revoke {
        /// Id of the token
        #[arg(
            required_unless_present = "file",
            conflicts_with = "file",
            requires = "kind"
        )]
        id: Option<String>,
        /// Kind of the token with that id
        #[arg(long, value_enum, conflicts_with = "file")]
        kind: Option<TokenKind>,
        /// File with the token, or - for standard input
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Mesh of a dataplane token, unless the file names it
        #[arg(short, long)]
        mesh: Option<String>,
        #[command(flatten)]
        consent: ConsentFlags,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum TokenKind {
    User,
    /// A sidecar or a gateway
    Dataplane,
    /// A zone, a zone ingress or a zone egress
    Zone,
    /// A node of the cluster
    Join,
}

#[derive(Serialize, Deserialize)]
struct Row {
    kind: String,
    mesh: String,
    id: String,
    state: String,
}

/// The secret that lists the revoked tokens of a scope.
fn list_key(scope: &KeyScope) -> Key {
    match scope {
        KeyScope::Dataplane { mesh } => Key::new(Kind::Secret, mesh, &scope.revocations_name()),
        _ => Key::new(Kind::GlobalSecret, "", &scope.revocations_name()),
    }
}

/// The stored secret, its text and its ETag.
async fn read_list(client: &Client, key: &Key) -> Result<Option<(Value, String, Option<String>)>> {
    let answer = client.get(&item(key.kind, &key.mesh, &key.name)).await?;
    if answer.is_absent() {
        return Ok(None);
    }
    let answer = answer.ok()?;
    let secret = answer.json()?;
    let data = STANDARD
        .decode(secret["data"].text())
        .with_context(|| format!("cannot read {key}"))?;
    Ok(Some((
        secret,
        String::from_utf8_lossy(&data).into_owned(),
        answer.etag,
    )))
}

async fn list(client: &Client) -> Result<Vec<Row>> {
    let row = |kind: &str, mesh: &str, id: &str, state: String| Row {
        kind: kind.to_owned(),
        mesh: mesh.to_owned(),
        id: id.to_owned(),
        state,
    };
    let mut rows = Vec::new();
    match batch::get::<Value>(client, "/cluster/join-tokens").await {
        Ok(all) => rows.extend(
            typed::decode::<JoinTokens>(&all)?
                .items
                .into_iter()
                .map(|token| {
                    row(
                        "join",
                        "",
                        &token.id,
                        if token.spent {
                            "spent".to_owned()
                        } else {
                            format!("valid until {}", token.expires)
                        },
                    )
                }),
        ),
        Err(e) => output::warn(&format!("join tokens are not listed: {e:#}")),
    }
    let mut lists = vec![
        ("user", String::new(), list_key(&KeyScope::User)),
        ("zone", String::new(), list_key(&KeyScope::Zone)),
    ];
    for mesh in typed::decode_items::<ResourceId>(&all_items(client, "/meshes").await?.1)? {
        let key = list_key(&KeyScope::Dataplane {
            mesh: mesh.name.clone(),
        });
        // Kuma's documentation has also shown the list of a mesh as a GlobalSecret.
        lists.extend(
            [Key::new(Kind::GlobalSecret, "", &key.name), key]
                .map(|key| ("dataplane", mesh.name.clone(), key)),
        );
    }
    for (kind, mesh, key) in lists {
        let Some((_, text, _)) = read_list(client, &key).await? else {
            continue;
        };
        for entry in text
            .split(|c: char| c == ',' || c.is_whitespace())
            .filter(|entry| !entry.is_empty())
        {
            let id = match Revocations::entries(entry).next() {
                Some(RevocationEntry::Reformatted { id }) => id,
                Some(RevocationEntry::Token { id, .. }) => id.unwrap_or_default(),
                _ => entry.to_owned(),
            };
            rows.push(row(kind, &mesh, &id, "revoked".to_owned()));
        }
    }
    Ok(rows)
}

/// The token that an enrollment token wraps, or else the text itself.
fn unwrapped(text: &str) -> String {
    #[cfg(target_os = "linux")]
    match ikada_enroll::Invitation::decode(text) {
        Ok(ikada_enroll::Invitation::Node(node)) => return node.join_token,
        Ok(ikada_enroll::Invitation::Zone(zone)) => return zone.token,
        Ok(ikada_enroll::Invitation::Proxy(proxy)) => return proxy.token,
        Err(_) => {}
    }
    text.trim().to_owned()
}

/// The scope and the id of a token. A join token has no scope.
fn identify(text: &str) -> Result<(Option<KeyScope>, String)> {
    let token = unwrapped(text);
    if let Some(encoded) = token.strip_prefix("ikada-join-") {
        // The id follows the version, the cluster's id and the hash of its CA
        // (`ikada_cluster::token`).
        let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
        return Ok((
            None,
            hex::encode(bytes.get(49..57).context("the join token is incomplete")?),
        ));
    }
    let claims = unverified_claims(&token).context("the file does not have one complete token")?;
    let scope = KeyScope::of_claims(&claims)
        .context("the token is not one of a user, a proxy or a zone")?;
    Ok((
        Some(scope),
        TokenClaims::of(&token)
            .id
            .filter(|id| !id.is_empty())
            .context("the token has no id: delete the key that signed it")?,
    ))
}

/// Adds an id to a list, without losing one that somebody else adds meanwhile.
async fn revoke(client: &Client, key: &Key, id: &str, dry_run: bool) -> Result<()> {
    for _ in 0..ATTEMPTS {
        let resource = ResourceId::from(key);
        let (secret, text, etag) =
            read_list(client, key)
                .await?
                .unwrap_or((json!(resource), String::new(), None));
        let mut revoked = Revocations::default();
        revoked.add(&text);
        if revoked.contains(id) {
            return output::line(&format!("{key} has the id {id} already"));
        }
        let mut secret = crate::base::fields::without_read_only_fields(secret);
        secret["data"] = STANDARD
            .encode(if text.is_empty() {
                id.to_owned()
            } else {
                format!("{},{id}", text.trim_end())
            })
            .into();
        let request = BatchRequest {
            resources: vec![secret],
            preconditions: vec![Precondition { id: resource, etag }],
            dry_run,
            ..Default::default()
        };
        let answer = client.post("/_batch", &request).await?;
        if answer.status != StatusCode::PRECONDITION_FAILED {
            let result: ikada_api_types::batch::BatchResult = answer.ok()?.decode()?;
            result
                .items
                .iter()
                .flat_map(|item| &item.warnings)
                .for_each(|warning| output::warn(warning));
            if dry_run {
                return report_dry_run(&format!("Would add the id {id} to {key}."));
            }
            return output::line(&format!("added the id {id} to {key}"));
        }
    }
    bail!("the token was not revoked, because {key} keeps changing: try again")
}

/// `ikadactl token`.
///
/// # Errors
/// The token cannot be read, or the control plane refuses.
pub async fn run(root: &Root, args: &Token) -> Result<()> {
    let client = Client::new(root)?;
    let (id, kind, file, mesh, consent) = match &args.what {
        What::Revoke {
            id,
            kind,
            file,
            mesh,
            consent,
        } => (id, kind, file, mesh, consent),
        What::List(output) => {
            let cells = |row: &Row| {
                [&row.kind, &row.mesh, &row.id, &row.state]
                    .map(|cell| table::or_dash(cell))
                    .to_vec()
            };
            let show = |rows: &Vec<Row>| {
                table::render(
                    &["KIND", "MESH", "ID", "STATE"],
                    &rows.iter().map(cells).collect::<Vec<_>>(),
                )
            };
            output::note(format_args!(
                "Valid tokens of users, proxies and zones are not stored. The audit log has their \
                 ids.\n"
            ));
            return typed::print(output.output, &json!(list(&client).await?), show);
        }
    };
    let (mut scope, id) = match (file, kind) {
        (Some(file), _) => {
            let unreadable = || format!("cannot read {}", file.display());
            let source: Box<dyn Read> = if file.as_os_str() == "-" {
                Box::new(input::stdin())
            } else {
                Box::new(std::fs::File::open(file).with_context(unreadable)?)
            };
            identify(&ikada_fs::read_text_up_to(source, MAX_FILE_BYTES).with_context(unreadable)?)?
        }
        (None, kind) => {
            let scope = match kind.context("an id needs --kind")? {
                TokenKind::User => Some(KeyScope::User),
                TokenKind::Zone => Some(KeyScope::Zone),
                TokenKind::Dataplane => Some(KeyScope::Dataplane {
                    mesh: String::new(),
                }),
                TokenKind::Join => None,
            };
            (scope, id.clone().unwrap_or_default())
        }
    };
    ensure!(
        !id.is_empty() && !id.contains("eyJ") && !id.starts_with("ikada"),
        "this is not an id: give a whole token with --file"
    );
    if let Some(KeyScope::Dataplane { mesh: own }) = &mut scope {
        if own.is_empty() {
            own.clone_from(mesh.as_ref().context("name the token's mesh with --mesh")?);
        }
        require_mesh(&client, own).await?;
    }
    let Some(scope) = scope else {
        if consent.dry_run {
            return report_dry_run(&describe_revocation(&client, &id).await?);
        }
        let path = format!("/cluster/join-tokens/{}", encode(&id));
        client.delete(&path).await?.ok()?;
        return output::line(&format!("revoked join token {id}"));
    };
    if file.is_some() {
        return revoke(&client, &list_key(&scope), &id, consent.dry_run).await;
    }
    ensure!(
        matches!(
            Vec::from_iter(Revocations::entries(&id))[..],
            [RevocationEntry::Id | RevocationEntry::Reformatted { .. }]
        ),
        "{id:?} is not the id of a token, which is a UUID. For a token with another kind of id, \
         use --file"
    );
    revoke(&client, &list_key(&scope), &id, consent.dry_run).await?;
    output::warn(
        "such tokens are not stored, so it is unknown whether one has this id and kind. Compare \
         them with the audit log, or use --file",
    );
    Ok(())
}
