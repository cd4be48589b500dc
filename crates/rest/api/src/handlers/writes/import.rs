//! `POST /_import`: one atomic part of `ikadactl migrate`.

use crate::base::{
    admission::Admission,
    call::Call,
    error::{ApiError, Parameter},
    reply::Json,
};
use http::StatusCode;
use ikada_admission::{
    Context,
    import::{self, Import},
};
use ikada_api_types::import::{ImportRequest, Imported};
use ikada_model::{Key, Kind, access, now};
use ikada_world::Op;
use std::{collections::BTreeMap, net::Ipv4Addr};

pub(crate) const TITLE: &str = "Could not import resources";
/// The most resources, and the most deletions, in one request.
const MAX_ITEMS: usize = 1000;
const MAX_CLUSTER_ID: usize = 256;

fn invalid(field: impl Into<String>, reason: impl ToString) -> ApiError {
    ApiError::invalid(
        TITLE,
        vec![Parameter::new(field.into(), reason.to_string())],
    )
}

fn addresses(
    field: &str,
    by_mesh: BTreeMap<String, BTreeMap<String, String>>,
) -> Result<BTreeMap<String, BTreeMap<String, Ipv4Addr>>, ApiError> {
    let mut all = BTreeMap::new();
    for (mesh, vips) in by_mesh {
        let parsed: Result<BTreeMap<_, _>, _> = vips
            .into_iter()
            .map(|(name, ip)| ip.parse::<Ipv4Addr>().map(|ip| (name, ip)))
            .collect();
        all.insert(mesh, parsed.map_err(|e| invalid(field, e))?);
    }
    Ok(all)
}

fn validate(cx: Context<'_>, request: ImportRequest) -> Result<Import, ApiError> {
    if request.resources.len().max(request.delete.len()) > MAX_ITEMS {
        return Err(invalid(
            "resources",
            format!("a request can write {MAX_ITEMS} resources, and delete as many"),
        ));
    }
    if request.cluster_id.as_ref().is_some_and(|id| {
        id.is_empty() || id.len() > MAX_CLUSTER_ID || !id.bytes().all(|b| b.is_ascii_graphic())
    }) {
        return Err(invalid(
            "clusterId",
            format!("must be 1 to {MAX_CLUSTER_ID} printable characters"),
        ));
    }
    let mut all = Import {
        cluster_id: request.cluster_id,
        ..Import::default()
    };
    for (i, document) in request.resources.iter().enumerate() {
        all.resources
            .push(import::read(cx, document).map_err(|e| invalid(format!("resources[{i}]"), e))?);
    }
    for (i, name) in request.delete.iter().enumerate() {
        let kind = Kind::by_name(&name.kind).filter(|kind| import::is_copied(*kind));
        all.delete.push(Key::new(
            kind.ok_or_else(|| {
                invalid(
                    format!("delete[{i}].type"),
                    "is no type that can be deleted",
                )
            })?,
            &name.mesh,
            &name.name,
        ));
    }
    all.service_vips = addresses("serviceVips", request.service_vips)?;
    all.host_vips = addresses("hostVips", request.host_vips)?;
    Ok(all)
}

pub(crate) async fn answer(
    call: Call,
    Json(request): Json<ImportRequest>,
) -> Result<Json<Imported>, ApiError> {
    let mode = call.state.options.mode;
    if call.state.options.read_only {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "Method not allowed",
            access::read_only_message(mode),
        ));
    }
    let admission = Admission::of(&call.state);
    let settings = admission.settings.clone();
    let world = call.state.replicator.world();
    let read = move || validate(admission.context(&world), request);
    let import = ikada_shares::spawn_blocking(read)
        .await
        .map_err(|e| ApiError::internal(TITLE, e))??;
    let world = call.state.fresh_world(TITLE).await?;
    let ops = import
        .ops(mode, &world, now())
        .map_err(|e| invalid("resources", e))?;
    // The other operations write the control plane's own records.
    for op in ops
        .iter()
        .filter(|op| !matches!(op, Op::Put(put) if !import::is_copied(put.key.kind)))
    {
        call.caller
            .require_writes(&world, std::slice::from_ref(op))?;
    }
    call.caller.check_lock_out(&world, &ops)?;
    Box::pin(super::external_ca::try_imported(&world, &settings, &ops))
        .await
        .map_err(|(key, violation)| invalid(key.to_string(), violation))?;
    let applied = call
        .caller
        .commit(call.state.replicator.new_id(), ops)
        .await
        .map_err(|e| ApiError::from_store(TITLE, &e))?;
    Ok(Json(Imported {
        revision: applied.index,
    }))
}
