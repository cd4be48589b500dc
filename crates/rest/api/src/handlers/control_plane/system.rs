//! Endpoints about the control plane itself.

use crate::base::{
    backends::PropagationError,
    body,
    call::Call,
    error::{ApiError, title},
    kumactl,
    reply::{Json, Prepared},
    state::ApiState,
};
use http::StatusCode;
use ikada_api_types::{
    propagation::PropagationReport,
    system::{
        KindInfo, KindList, KindScope, PolicyForm, PolicyKind, PolicyKindList, ServerInfo, WhoAmI,
    },
};
use ikada_model::{Kind, Mode, access, kind::Descriptor, kind::Scope, kind::kds};
use ikada_world::{Capabilities, Capability, World};
use ikada_zone_state::CLUSTER_ID;
use serde_json::{Map, Value};

/// `GET /`. It answers without a leader unless the request names a read level, because clients look
/// here for a control plane at all.
pub async fn index(call: Call) -> Result<Prepared<Json<ServerInfo>>, ApiError> {
    if call.reading.level.is_none() {
        return Ok(body::json(StatusCode::OK, &describe(&call.state, &call.world())).into());
    }
    let world = call.reading.fresh(&call.state, title::GET).await?;
    let mut response = body::json(StatusCode::OK, &describe(&call.state, &world));
    call.reading
        .label(&call.state, world.revision(), &mut response);
    Ok(response.into())
}

/// `GET /config`. Unlike every other answer it is compact, as in Kuma.
pub async fn config(call: Call) -> Result<Prepared<Json<Map<String, Value>>>, ApiError> {
    Ok(body::with_type(
        StatusCode::OK,
        "application/json",
        call.state.options.config.to_string(),
    )
    .into())
}

fn describe(state: &ApiState, world: &World) -> ServerInfo {
    let i = &state.options.index;
    let gui = &state.options.gui;
    let cluster_id = world
        .find(Kind::Config, "", CLUSTER_ID)
        .and_then(|r| r.spec.value().get("config")?.as_str().map(str::to_owned));
    ServerInfo {
        based_on_kuma: i.based_on_kuma.clone(),
        cluster_id: cluster_id.unwrap_or_default(),
        gui: if gui.enabled {
            gui.root_url.as_ref().unwrap_or(&gui.base_path).clone()
        } else {
            String::new()
        },
        hostname: i.hostname.clone(),
        instance_id: i.instance_id.clone(),
        product: i.product.clone(),
        version: i.version.clone(),
    }
}

/// `GET /_propagation[?last=N]`, of the proxies of the node that answers.
pub async fn propagation(call: Call) -> Result<Json<PropagationReport>, ApiError> {
    let last = call.query.get("last").map(str::parse).transpose();
    let last = last
        .map_err(|_| ApiError::bad_request("bad request: \"last\" must be a number of changes"))?;
    if let Some(zone) = call.query.non_empty("zone") {
        let is_known = call.state.options.mode == Mode::Global
            && call.world().find(Kind::Zone, "", zone).is_some();
        let zones = call.state.rollouts.clone().filter(|_| is_known);
        let zones = zones.ok_or_else(|| {
            ApiError::new(
                StatusCode::NOT_FOUND,
                title::GET,
                format!("this is not the global of a zone {zone:?}"),
            )
        })?;
        let failed = |why: PropagationError| {
            ApiError::new(
                StatusCode::CONFLICT,
                title::GET,
                format!("zone {zone:?} gave no report: {why}"),
            )
        };
        return zones
            .propagation(zone, last)
            .await
            .map(Json)
            .map_err(failed);
    }
    match call.state.inspector.propagation(last) {
        Some(report) => Ok(Json(report)),
        None => Err(ApiError::not_implemented(title::GET, "propagation")),
    }
}

/// `GET /who-am-i`
pub async fn who_am_i(call: Call) -> Result<Json<WhoAmI>, ApiError> {
    Ok(Json(WhoAmI {
        groups: call.caller.user.groups.clone(),
        name: call.caller.user.name.clone(),
    }))
}

/// Stock kumactl does not know the kinds of access control, so they are listed only with RBAC.
fn named(state: &ApiState) -> Vec<&'static Descriptor> {
    let mut all: Vec<_> = Kind::all()
        .map(Kind::descriptor)
        .filter(|d| {
            !d.path.is_empty() && (state.options.rbac.is_some() || !d.kind.is_access_control())
        })
        .collect();
    all.sort_by_key(|d| d.name);
    all
}

/// `GET /_resources`. `readOnly` is not the true rule: on a federated zone everything is reported
/// read-only and a global reports Dataplane writable, because kumactl export and the GUI read it
/// so.
pub async fn resources(call: Call) -> Result<Json<KindList>, ApiError> {
    let o = &call.state.options;
    let info = |d: &Descriptor| KindInfo {
        include_in_federation: d.has(kds::PROVIDED_BY_GLOBAL)
            && d.has(kds::CONSUMED_BY_ZONE)
            && !d.read_only,
        name: d.name.to_owned(),
        path: d.path.to_owned(),
        plural_display_name: d.display_plural.to_owned(),
        policy: d.policy.map(|p| PolicyForm {
            has_from_target_ref: p.from,
            has_rules_target_ref: p.rules,
            has_to_target_ref: p.to,
            is_from_as_rules: p.from_as_rules,
            is_target_ref: p.target_ref,
        }),
        read_only: access::is_listed_read_only(o.mode, d.kind, o.read_only),
        scope: if d.scope == Scope::Mesh {
            KindScope::Mesh
        } else {
            KindScope::Global
        },
        short_name: d.short.to_owned(),
        singular_display_name: d.display.to_owned(),
    };

    let hidden = kumactl::hidden_kinds(&call);
    Ok(Json(KindList {
        resources: named(&call.state)
            .into_iter()
            .filter(|d| !hidden.contains(&d.kind))
            .map(info)
            .collect(),
    }))
}

/// `GET /policies`. Kuma's tools do not know the policies of Kong Mesh, so those are listed only
/// while they are in use.
pub async fn policies(call: Call) -> Result<Json<PolicyKindList>, ApiError> {
    let o = &call.state.options;
    let info = |d: &Descriptor| {
        d.policy.map(|p| PolicyKind {
            is_experimental: false,
            is_inbound: p.from,
            is_outbound: p.to,
            is_target_ref_based: p.target_ref,
            name: d.name.to_owned(),
            path: d.path.to_owned(),
            plural_display_name: d.display_plural.to_owned(),
            read_only: access::is_read_only(o.mode, d.kind, o.read_only),
            singular_display_name: d.display.to_owned(),
        })
    };
    let kuma = Capabilities::of_kuma();
    let world = call.world();
    let is_listed =
        |d: &&Descriptor| kuma.has(Capability::Kind(d.kind)) || world.list(d.kind).next().is_some();
    Ok(Json(PolicyKindList {
        policies: named(&call.state)
            .into_iter()
            .filter(is_listed)
            .filter_map(info)
            .collect(),
    }))
}
