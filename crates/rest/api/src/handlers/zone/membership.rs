//! `/zone…`: a zone joins a global or leaves it. Not in Kuma.

use crate::{
    base::{
        call::Call,
        error::ApiError,
        reply::{Json, Unparsed},
        state::ApiState,
    },
    handlers::{
        writes::batch::{PREVIEW_ID, require_previewed},
        zone::{
            confirm::{self, Decision},
            errors::{TITLE, conflict, invalid},
            probe, recovery,
        },
    },
};
use http::{StatusCode, Uri};
use ikada_admission::hidden;
use ikada_api_types::{
    batch::BatchResult,
    common::{Empty, WriteResult},
    zone::{
        ConfirmRequest, JoinRequest, ProbeRequest, ProbeResults, RestoreRequest, SyncedResources,
        ZoneExport, ZoneLink, ZoneState,
    },
};
use ikada_model::{Key, Kind, Labels, Mode, Resource, kind::kds, labels::ORIGIN, rest};
use ikada_pki::token::generate_signing_key;
use ikada_world::{Expect, Op, Put, World, secrets};
use ikada_zone_state::zones::{self, GlobalAccess, Membership, Peer};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::sync::Arc;

const SIGNING_KEY: &str = "zone-token-signing-key-";
const REVOCATIONS: &str = "zone-token-revocations";
const PUBLIC_KEY: &str = "zone-token-signing-public-key-";

fn parse<T: DeserializeOwned>(body: &Unparsed<Json<T>>) -> Result<T, ApiError> {
    serde_json::from_slice(if body.0.is_empty() {
        b"{}"
    } else {
        &body.0[..]
    })
    .map_err(|e| invalid(format!("the body cannot be read: {e}")))
}

async fn propose(call: &Call, ops: Vec<Op>) -> Result<(), ApiError> {
    call.caller
        .commit(call.state.replicator.new_id(), ops)
        .await
        .map(drop)
        .map_err(|e| ApiError::from_store(TITLE, &e))
}

fn require_zone(call: &Call) -> Result<(), ApiError> {
    if call.state.options.mode == Mode::Global {
        return Err(invalid(
            "this is a global control plane: send this request to the zone's control plane",
        ));
    }
    Ok(())
}

/// The world on which a write builds.
async fn begin_write(call: &Call) -> Result<Arc<World>, ApiError> {
    if call.state.options.read_only {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            TITLE,
            "this API is read-only (apiServer.readOnly)",
        ));
    }
    call.fresh_world().await
}

fn decided(what: &str) -> Json<Empty> {
    tracing::info!(
        target: "ikada_api::membership",
        what,
        "an operator has decided about the link between zone and global"
    );
    Json(Empty {})
}

pub async fn get_status(call: Call) -> Result<Json<ZoneLink>, ApiError> {
    require_zone(&call)?;
    let world = call.fresh_world().await?;
    Ok(Json(status(&call.state, &world)))
}

pub async fn get_export(call: Call) -> Result<Json<ZoneExport>, ApiError> {
    require_zone(&call)?;
    let world = call.fresh_world().await?;
    Ok(Json(export(&world)))
}

pub async fn get_synced(call: Call) -> Result<Json<SyncedResources>, ApiError> {
    let world = call.fresh_world().await?;
    recovery::synced(&call.state, world).await.map(Json)
}

pub async fn post_join(
    call: Call,
    body: Unparsed<Json<JoinRequest>>,
) -> Result<Json<WriteResult>, ApiError> {
    require_zone(&call)?;
    let world = begin_write(&call).await?;
    let deletes_missing = call.flag("deleteMissing", false)?;
    let ops = join(&call.state, &world, parse(&body)?, deletes_missing)?;
    propose(&call, ops).await?;
    decided("Join");

    let warning = "the meshes that the global lacks stay in this zone until POST /zone/confirm. \
                   With ?deleteMissing=true, a join deletes them at once";
    let warnings = Vec::from_iter((!deletes_missing).then(|| warning.to_owned()));
    Ok(Json(WriteResult { warnings }))
}

pub async fn post_probe(
    call: Call,
    body: Unparsed<Json<ProbeRequest>>,
) -> Result<Json<ProbeResults>, ApiError> {
    require_zone(&call)?;
    begin_write(&call).await?;
    let request = parse(&body)?;
    check_access(&call.state, &request.global)?;
    probe::answer(&call.state, request).await.map(Json)
}

pub async fn post_leave(call: Call, _: Unparsed<Json<Empty>>) -> Result<Json<Empty>, ApiError> {
    require_zone(&call)?;
    begin_write(&call).await?;
    leave(&call).await?;
    Ok(decided("Leave"))
}

pub async fn post_confirm(
    call: Call,
    body: Unparsed<Json<ConfirmRequest>>,
) -> Result<Json<BatchResult>, ApiError> {
    let world = begin_write(&call).await?;
    let request = parse(&body)?;
    let is_previewed = request.dry_run || call.query.get(PREVIEW_ID.name).is_some();
    let Decision { ops, mut preview } =
        confirm::decide(&call.state, &world, &request, is_previewed)?;
    if request.dry_run {
        return Ok(Json(preview));
    }
    if ops.is_empty() {
        return Err(conflict("this control plane holds nothing back"));
    }

    require_previewed(&call, &preview)?;
    let committed = call
        .caller
        .commit(call.state.replicator.new_id(), ops)
        .await;
    preview.revision = committed
        .map_err(|e| ApiError::from_store(TITLE, &e))?
        .index;
    preview.written = true;
    decided("Confirm");
    Ok(Json(preview))
}

pub async fn post_restore(
    call: Call,
    body: Unparsed<Json<RestoreRequest>>,
) -> Result<Json<Empty>, ApiError> {
    let world = begin_write(&call).await?;
    propose(
        &call,
        recovery::restore(&call.state, world, parse(&body)?).await?,
    )
    .await?;
    Ok(decided("Restore"))
}

fn status(state: &ApiState, world: &World) -> ZoneLink {
    let standing = match zones::membership(world) {
        Some(Membership::Left) => ZoneState::Left,
        Some(Membership::Joined(_)) => ZoneState::Member,
        None if !state.options.mode.is_federated() => ZoneState::Standalone,
        None if zones::may_sync(world) => ZoneState::Member,
        None => ZoneState::Waiting,
    };
    let insight = world
        .find(Kind::ZoneInsight, "", &state.options.zone)
        .map(|i| i.spec.parsed());
    // From the first sync after the last join on.
    let global = Peer::read(world, None)
        .filter(|peer| !peer.heard_by.is_empty())
        .map(|peer| peer.deployment);
    ZoneLink {
        name: state.options.zone.clone(),
        state: standing,
        global_cluster_id: global,
        zone_insight: insight.unwrap_or_default(),
    }
}

/// What a global has a say in. The keys of the cluster and of its users are not among it.
fn concerned(world: &World) -> impl Iterator<Item = &Arc<Resource>> {
    let kinds = Kind::all().filter(|kind| {
        let d = kind.descriptor();
        d.has(kds::CONSUMED_BY_ZONE)
            && !d.read_only
            && !matches!(kind, Kind::Config | Kind::GlobalSecret)
    });
    kinds
        .flat_map(|kind| world.list(kind))
        .chain(world.find(Kind::GlobalSecret, "", REVOCATIONS))
}

fn digest(world: &World) -> String {
    let all = concerned(world).fold(Sha256::new(), |all, r| {
        all.chain_update(r.key.to_string())
            .chain_update(r.spec.text())
    });
    hex::encode(all.finalize())
}

/// `withoutKeys` has the resources with inline keys as a global shows them that hides its keys,
/// which is with stand-ins.
fn export(world: &World) -> ZoneExport {
    let items: Vec<Value> = concerned(world)
        .map(|r| rest::to_value(r, &Value::Null))
        .collect();
    let hide = |(r, item): (&Arc<Resource>, &Value)| {
        let mut shown = item.clone();
        hidden::hide(r.kind(), r.spec.text(), &mut shown);
        (shown != *item).then_some(shown)
    };
    let without_keys: Vec<Value> = concerned(world).zip(&items).filter_map(hide).collect();
    ZoneExport {
        digest: digest(world),
        items,
        without_keys,
    }
}

fn relabelled(r: &Resource, change: impl FnOnce(&mut Labels)) -> Op {
    let mut labels = r.labels.clone();
    change(&mut labels);
    Op::Put(Put {
        expect: Expect::Version(r.version),
        ..Put::new(r.key.clone(), labels, r.spec.clone())
    })
}

fn check_access(state: &ApiState, access: &GlobalAccess) -> Result<(), ApiError> {
    let configured = state.options.config["multizone"]["zone"]["globalAddress"]
        .as_str()
        .is_some_and(|address| !address.is_empty());
    if access.addresses.is_empty() && !configured {
        return Err(invalid(
            "neither the request nor multizone.zone.globalAddress says where the global is",
        ));
    }
    let usable = |address: &str| {
        address.parse::<Uri>().is_ok_and(|uri| {
            matches!(uri.scheme_str(), Some("grpc" | "grpcs")) && uri.port().is_some()
        })
    };
    if let Some(address) = access.addresses.iter().find(|address| !usable(address)) {
        return Err(invalid(format!(
            "{address:?} is no address of a global: write grpcs://HOST:PORT"
        )));
    }
    if !access.ca_pem.is_empty() {
        ikada_pki::parse_chain(&access.ca_pem)
            .map_err(|e| invalid(format!("the CA of the global cannot be used: {e}")))?;
    }
    Ok(())
}

fn join(
    state: &ApiState,
    world: &World,
    request: JoinRequest,
    deletes_missing: bool,
) -> Result<Vec<Op>, ApiError> {
    check_access(state, &request.global)?;
    if request.digest != digest(world) {
        return Err(conflict(
            "meshes, secrets or policies of the zone have changed since they were compared with \
             the global's: join again",
        ));
    }
    let mut ops = zones::join_deployment(
        world,
        request.global,
        request.global_cluster_id,
        deletes_missing,
    );
    for (mesh, name) in &request.replace_secrets {
        let kind = if mesh.is_empty() {
            Kind::GlobalSecret
        } else {
            Kind::Secret
        };
        let secret = concerned(world)
            .find(|r| r.key == Key::new(kind, mesh, name))
            .ok_or_else(|| invalid(format!("there is no Secret {name:?} in mesh {mesh:?}")))?;
        // It serves until the global's arrives.
        ops.push(relabelled(secret, |labels| {
            drop(labels.insert(ORIGIN.to_owned(), "global".to_owned()))
        }));
    }
    Ok(ops)
}

/// Ends the link, then makes meshes and secrets the zone's own. Policies and services keep name and
/// origin, which decide about their order and their host names. Asked again, it does what is left
/// to do.
async fn leave(call: &Call) -> Result<(), ApiError> {
    propose(call, zones::leave()).await?;
    let world = call.fresh_world().await?;
    let named_plainly = [Kind::Mesh, Kind::Secret, Kind::GlobalSecret]
        .into_iter()
        .flat_map(|kind| world.list(kind));
    let of_global = named_plainly
        .filter(|r| r.label(ORIGIN) == Some("global") && !r.name().starts_with(PUBLIC_KEY));
    let ops: Vec<Op> = of_global
        .map(|r| relabelled(r, |labels| drop(labels.remove(ORIGIN))))
        .collect();
    // One at a time: a secret may be as large as a command.
    for op in ops {
        propose(call, vec![op]).await?;
    }
    ensure_signing_key(call, &world).await
}

/// A key for tokens of zone proxies, with a serial above those of the global, whose tokens stay
/// valid.
async fn ensure_signing_key(call: &Call, world: &World) -> Result<(), ApiError> {
    let last = |prefix: &str| {
        world
            .list(Kind::GlobalSecret)
            .filter_map(|r| r.name().strip_prefix(prefix)?.parse::<u32>().ok())
            .max()
            .unwrap_or(0)
    };
    let own = last(SIGNING_KEY);
    let of_global = last(PUBLIC_KEY);
    if own > of_global {
        return Ok(());
    }
    let made = ikada_shares::spawn_blocking(generate_signing_key)
        .await
        .map_err(|e| ApiError::internal(TITLE, e))?;
    let spec = secrets::spec(made.map_err(|e| ApiError::internal(TITLE, e))?.as_bytes());
    let key = Key::new(
        Kind::GlobalSecret,
        "",
        &format!("{SIGNING_KEY}{}", u64::from(of_global) + 1),
    );
    propose(
        call,
        vec![Op::Put(Put {
            expect: Expect::Absent,
            ..Put::new(key, Labels::new(), spec)
        })],
    )
    .await
}
