//! `zone join`. Of the global it needs only the REST API that Kuma has too.

use super::{
    args::{GlobalApi, Join},
    global_support::GlobalSupport,
    own_policies::OwnPolicies,
    plan::{Item, Plan},
    probe, unused_mesh,
};
use crate::{
    base::{
        args::Root,
        claims::TokenClaims,
        client::{Client, collection, item},
        config::{self, ApiServer},
        consent::NOTHING_CHANGED,
        lenient, output,
        pages::all_items,
        server_config::ServerConfig,
        typed::{decode, decode_items},
    },
    inspect::links,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::{
    common::Total,
    inspection::ResourceMeta,
    overview::Overview,
    system::ServerInfo,
    tokens::ZoneTokenRequest,
    zone::{GlobalAccess, JoinRequest, ZoneExport, ZoneLink},
};
use ikada_model::{Kind, escape::escape, labels::ORIGIN, mesh::ca_rotation_secret};
use reqwest::Url;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant},
};

/// The answer of `GET /zone`.
pub struct Status {
    pub link: ZoneLink,
    /// The same, as a global shows its zones.
    pub overview: Overview,
}

/// `GET /zone`.
pub async fn status(zone: &Client) -> Result<Status> {
    let answer = zone.get("/zone").await?;
    let answer = answer.ok_from_ikada(zone, "/zone")?.json()?;
    Ok(Status {
        link: decode(&answer)?,
        overview: decode(&answer)?,
    })
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T> {
    client
        .get(path)
        .await?
        .ok()
        .with_context(|| format!("cannot read {}{path}", client.address()))?
        .decode()
}

async fn list<T: DeserializeOwned>(client: &Client, path: &str) -> Result<Vec<T>> {
    let (_, items) = all_items(client, path)
        .await
        .with_context(|| format!("cannot read {}{path}", client.address()))?;
    decode_items(&items)
}

fn read(file: &Path) -> Result<String> {
    Ok(ikada_fs::read_text(file)
        .with_context(|| format!("cannot read {}", file.display()))?
        .trim()
        .to_owned())
}

pub fn global_api(root: &Root, args: &GlobalApi) -> Result<ApiServer> {
    let mut api = if args.global.contains(':') {
        ApiServer {
            url: args.global.clone(),
            ..ApiServer::default()
        }
    } else {
        let all = config::in_use(root)?;
        let unknown = || {
            format!(
                "--global: {:?} is neither an address nor among `ikadactl config control-planes \
                 list`",
                args.global
            )
        };
        all.control_plane(&args.global)
            .with_context(unknown)?
            .coordinates
            .api_server
            .clone()
    };
    if let Some(file) = &args.global_ca_cert_file {
        api.ca_cert_file = file.display().to_string();
        api.skip_verify = false;
    }
    if let Some(file) = &args.global_token_file {
        api.auth_type = "tokens".to_owned();
        api.auth_conf.insert("token".to_owned(), read(file)?);
    }
    Ok(api)
}

/// Returns the KDS addresses for the zone. `config` is the global's.
fn sync_addresses(args: &Join, api: &ApiServer, config: &ServerConfig) -> Result<Vec<String>> {
    for address in &args.sync_address {
        let usable = Url::parse(address)
            .is_ok_and(|url| matches!(url.scheme(), "grpc" | "grpcs") && url.port().is_some());
        ensure!(
            usable,
            "--sync-address: {address:?} has to be grpcs://HOST:PORT"
        );
    }
    if !args.sync_address.is_empty() {
        return Ok(args.sync_address.clone());
    }
    let url = Url::parse(&api.url)?;
    let kds = &config.multizone.global.kds;
    let (host, port) = url
        .host_str()
        .zip(kds.grpc_port)
        .context("say where the zone reaches the global with --sync-address")?;
    Ok(vec![format!(
        "{}://{host}:{port}",
        if kds.tls_enabled == Some(false) {
            "grpc"
        } else {
            "grpcs"
        }
    )])
}

/// Compares what the zone has with what the global would send it.
async fn compare(
    own: &[Item],
    without_keys: &[Item],
    global: &Client,
    support: &GlobalSupport,
    has_other_zones: bool,
    zone_has_proxies: bool,
) -> Result<(Plan, OwnPolicies)> {
    let mut theirs = Vec::new();
    let mut in_use = BTreeSet::new();
    for kind in support.kinds() {
        theirs.extend(
            list::<Value>(global, &format!("/{}", kind.descriptor().path))
                .await?
                .into_iter()
                .filter_map(Item::of),
        );
    }
    let revocations = global
        .get(&item(Kind::GlobalSecret, "", "zone-token-revocations"))
        .await?;
    if !revocations.is_absent() {
        theirs.extend(Item::of(revocations.ok()?.json()?));
    }
    theirs
        .iter_mut()
        .for_each(|item| item.unhide(own, without_keys));
    for mesh in theirs.iter().filter(|item| item.kind == Kind::Mesh) {
        if get::<Total>(
            global,
            &format!("{}?size=1", collection(Kind::Dataplane, &mesh.name)),
        )
        .await?
        .total
            != 0
        {
            in_use.insert(mesh.name.clone());
        }
    }

    let opening = unused_mesh::opening_permission(own, &theirs);
    // An earlier join takes the global's permission away, without a choice to deny by default.
    let follows_a_join = has_other_zones || unused_mesh::has_same_ca(own, &theirs);
    let deletions = if has_other_zones {
        Vec::new()
    } else {
        unused_mesh::take(own, &mut theirs, &in_use)
    };
    let mut plan = Plan::of(own, &theirs, &in_use);
    if !deletions.is_empty() {
        plan.notes.push(
            "the zone's mesh replaces the global's unused one, so later zones get its mTLS \
             settings and its defaults"
                .to_owned(),
        );
    }
    plan.deletions = deletions;

    let mut remaining = own.to_vec();
    if let Some(permission) = opening {
        if zone_has_proxies
            || follows_a_join
            || permission
                .labels
                .contains_key(ikada_model::labels::KUBERNETES_UID)
        {
            plan.risks.push(format!(
                "{permission} allows all calls, although the global lacks it: delete it to deny \
                 by default"
            ));
        } else {
            plan.notes.push(format!(
                "the zone's unused {permission} is deleted, because the global lacks it"
            ));
            remaining.retain(|item| item.key() != permission.key());
            plan.unused_permission = Some(permission.clone());
        }
    }

    for write in &plan.writes {
        if let Some(why) = support.obstacle(write) {
            plan.risks
                .push(format!("{write} cannot move unchanged: {why}"));
        }
    }
    Ok((plan, OwnPolicies::of(&remaining, &theirs, support)))
}

/// What else a zone that is no member yet has to agree to.
async fn risks_of_a_newcomer(name: &str, zone: &Client, global: &Client) -> Result<Vec<String>> {
    let mut risks = Vec::new();
    let existing = global
        .get(&format!("{}/_overview", item(Kind::Zone, "", name)))
        .await?;
    if !existing.is_absent() {
        let state = if existing.ok()?.decode::<Overview>()?.insight.is_online() {
            "connected"
        } else {
            "away"
        };
        risks.push(format!(
            "the global knows a zone {name:?} already ({state}); unless this one takes its place, \
             restart all its nodes with another multizone.zone.name"
        ));
    }
    for kind in [Kind::ZoneIngress, Kind::ZoneEgress] {
        for proxy in list::<ResourceMeta>(zone, &collection(kind, ""))
            .await?
            .iter()
            .filter(|proxy| {
                proxy
                    .labels
                    .get(ORIGIN)
                    .is_none_or(|origin| origin != "global")
            })
        {
            risks.push(format!(
                "{kind} {:?} needs a token from the global when it connects next, unless it has \
                 one or this zone enrolled it",
                proxy.name
            ));
        }
    }
    Ok(risks)
}

/// `config` is the zone's.
fn notes_on_access(token: &str, addresses: &[String], config: &ServerConfig) -> Vec<String> {
    let mut notes = Vec::new();
    match (config.multizone.zone.global_address.as_str(), addresses) {
        ("", [only]) => notes.push(format!(
            "the zone will know only {only}: if the global has several nodes, name all with \
             --sync-address"
        )),
        ("", _) => {}
        (configured, _) => notes.push(format!(
            "the zone connects to {configured}: its configuration wins, also with a CA or a token"
        )),
    }
    if ikada_pki::token::unverified_validity(token).is_some() {
        notes.push(
            "the zone's token does not renew itself: join again before it expires".to_owned(),
        );
    }
    notes
}

fn print(plan: &Plan, policies: &OwnPolicies, args: &Join) -> Result<()> {
    let of_policies = match args.move_policies {
        true => {
            "The zone's own policies move to the global; those that cannot move outrank the \
             global's here:"
        }
        false => {
            "The zone's own policies outrank the global's here, so a Deny on the global may have \
             no effect; --move-policies moves them there:"
        }
    };
    let deletions: Vec<String> = plan.deletions.iter().map(ToString::to_string).collect();
    for (title, lines) in [
        ("Deleted from the global's unused mesh:", &deletions),
        ("Moves to the global:", &plan.moves),
        (of_policies, &policies.lines),
        ("Good to know:", &plan.notes),
        ("Needs your consent:", &plan.risks),
    ] {
        if !lines.is_empty() {
            output::line(&lines.iter().fold(title.to_owned(), |text, line| {
                format!("{text}\n  {}", escape(line))
            }))?;
        }
    }
    Ok(())
}

async fn token(args: &Join, name: &str, global: &Client) -> Result<String> {
    if let Some(file) = &args.zone_token_file {
        return read(file);
    }
    let wanted = ZoneTokenRequest {
        zone: name.to_owned(),
        scope: Some(vec!["cp".to_owned()]),
        valid_for: format!("{}s", args.valid_for.as_secs()),
        renewable: true,
    };
    Ok(global
        .post("/tokens/zone", &wanted)
        .await?
        .ok()
        .context("the global makes no token: give --zone-token-file")?
        .body)
}

async fn first_sync(zone: &Client, global_id: &str, timeout: Duration) -> Result<()> {
    let start = Instant::now();
    loop {
        let status = status(zone).await?;
        if status.link.global_cluster_id.as_deref() == Some(global_id) {
            return Ok(());
        }
        if start.elapsed() > timeout {
            bail!(
                "the zone has not synced with the global yet, and goes on trying; until then its \
                 meshes cannot be written. Fix the cause and join again, or undo it with \
                 `ikadactl zone leave`\n{}",
                links(&[status.overview])
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// `ikadactl zone join`.
pub async fn run(root: &Root, zone: &Client, args: &Join) -> Result<()> {
    let before = status(zone).await?.link;
    let name = before.name.as_str();
    let api = global_api(root, &args.api)?;
    let global = &Client::to(api.clone(), root.api_timeout)?;
    let config: ServerConfig = lenient::read(&get(global, "/config").await?);
    ensure!(config.is_global(), "{} is no global control plane", api.url);
    let addresses = sync_addresses(args, &api, &config)?;
    let ca = if api.ca_cert_file.is_empty() {
        String::new()
    } else {
        read(api.ca_cert_file.as_ref())?
    };

    let export: ZoneExport = get(zone, "/zone/export").await?;
    let [own, without_keys] = [export.items, export.without_keys]
        .map(|list| Vec::from_iter(list.into_iter().filter_map(Item::of)));
    if let Some(rotation) = own.iter().find(|item| {
        item.kind == Kind::Secret && item.stays() && item.name == ca_rotation_secret(&item.mesh)
    }) {
        bail!(
            "the CA of mesh {0:?} is being rotated: finish that first (`ikadactl ca status --mesh \
             {0}`)",
            rotation.mesh
        );
    }
    let global_id = get::<ServerInfo>(global, "/").await?.cluster_id;
    // A token is only signed, and not stored: making one changes nothing.
    let access = GlobalAccess {
        addresses,
        ca_pem: ca,
        skip_verify: api.skip_verify,
        token: token(args, name, global).await?,
    };
    let notes = notes_on_access(
        &access.token,
        &access.addresses,
        &lenient::read(&get(zone, "/config").await?),
    );
    let unchanged = || match notes
        .iter()
        .find(|note| note.contains("its configuration wins"))
    {
        Some(note) => format!("nothing was changed ({note})"),
        None => "nothing was changed".to_owned(),
    };
    let tested = probe::run(zone, &access, &global_id, false)
        .await
        .with_context(unchanged)?;

    let has_other_zones = list::<ResourceMeta>(global, "/zones")
        .await?
        .iter()
        .any(|other| other.name != name);
    let support = GlobalSupport::read(global, &config).await?;
    let proxies: Total = get(zone, "/dataplanes?size=1").await?;
    let has_proxies = proxies.total != 0;
    let compare = || {
        compare(
            &own,
            &without_keys,
            global,
            &support,
            has_other_zones,
            has_proxies,
        )
    };
    let (mut plan, policies) = compare().await?;
    plan.notes.extend(notes.iter().cloned().chain(tested.notes));
    let reach = if has_other_zones {
        "They then apply to the other zones too."
    } else {
        "They then apply to every zone that joins."
    };
    if has_other_zones && args.move_policies && !policies.movable.is_empty() {
        plan.risks.push(format!(
            "the {} policies that move will apply to the other zones too",
            policies.movable.len()
        ));
    }
    if has_other_zones {
        plan.risks.extend(plan.overwritten.iter().map(|secret| {
            format!(
                "{secret} is replaced for the other zones too: tokens that it signed become \
                 invalid"
            )
        }));
    }
    if before.global_cluster_id.as_ref() != Some(&global_id) {
        plan.risks
            .extend(risks_of_a_newcomer(name, zone, global).await?);
    }
    if api.skip_verify {
        plan.risks.push(
            "the zone will not check the global's certificate: give --global-ca-cert-file"
                .to_owned(),
        );
    }
    print(&plan, &policies, args)?;
    if args.consent.dry_run {
        return output::line(NOTHING_CHANGED);
    }
    if !plan.risks.is_empty() {
        args.consent.ask("Join nevertheless?")?;
    }
    let offer = format!(
        "Move the zone's {} policies to the global? {reach}",
        policies.movable.len()
    );
    let moves_policies =
        !policies.movable.is_empty() && (args.move_policies || args.consent.offer(&offer)?);
    if tested.is_token_unchecked {
        probe::run(zone, &access, &global_id, true)
            .await
            .with_context(unchanged)?;
    }

    for unused in &plan.deletions {
        let path = item(unused.kind, &unused.mesh, &unused.stored_name);
        let answer = global.delete(&path).await?;
        answer
            .ok()
            .with_context(|| format!("the global keeps {unused}; the zone is unchanged"))?;
    }
    for write in &plan.writes {
        let path = item(write.kind, &write.mesh, &write.name);
        let answer = global.put(&path, &write.for_global()).await?;
        answer
            .ok()
            .with_context(|| format!("the global does not take {write}; the zone is unchanged"))?;
    }
    let (now, _) = compare().await?;
    let keys_as_planned =
        now.overwritten.is_empty() && now.replaced_secrets == plan.replaced_secrets;
    ensure!(
        keys_as_planned,
        "somebody else has changed the keys on the global meanwhile; the zone is unchanged, join \
         again"
    );
    let request = JoinRequest {
        digest: export.digest,
        global_cluster_id: global_id.clone(),
        global: access,
        replace_secrets: plan.replaced_secrets.clone(),
    };
    // Each deletion was among the risks to which the operator has agreed.
    let path = "/zone/join?deleteMissing=true";
    zone.post(path, &request).await?.ok()?;
    if let Some(unused) = &plan.unused_permission {
        let path = item(unused.kind, &unused.mesh, &unused.stored_name);
        let answer = zone.delete(&path).await?;
        answer
            .ok()
            .with_context(|| format!("the zone has joined, but keeps {unused}: delete it"))?;
    }
    if let Some(id) = TokenClaims::of(&request.global.token).id {
        output::line(&format!(
            "The zone's token has the id {}. Keep it to be able to revoke the token.",
            escape(&id)
        ))?;
    }
    first_sync(zone, &global_id, args.wait).await?;
    if moves_policies {
        policies.move_to(global, zone, args.wait).await?;
    }
    output::line(&format!(
        "Zone {name:?} is a member. Meshes are written on the global from now on."
    ))
}
