//! Reading resources.

use crate::{
    base::{
        auth::Action,
        body::{self, List, Ordered},
        call::Call,
        error::{ApiError, Parameter, title},
        headers::etag,
        kumactl,
        list::{Filter, Page, Query},
        order::Order,
        reply::Prepared,
        require::require_mesh,
        state::ApiState,
    },
    handlers::reads::{
        kind_bodies::{OneOverview, OneResource, OverviewPage, ResourcePage, overview_of},
        kubernetes,
        proxy_filter::ProxyFilter,
    },
};
use axum::response::Response;
use http::{StatusCode, header};
use ikada_model::{Kind, Kri, Mode, Resource, kri::synced_name, rest};
use ikada_world::World;
use serde_json::Value;
use std::sync::Arc;

/// A page with more bytes of specs is streamed. It may have most of a store that is at its quota.
const STREAMED_PAGE_BYTES: usize = 2 << 20;

/// The resource as this API shows it.
pub fn render(world: &World, r: &Resource) -> Ordered {
    Ordered(rest::to_value(r, &world.status_of(r)))
}

/// A resource joined with its insight; the metadata is that of the resource.
fn render_overview(world: &World, r: &Resource) -> Ordered {
    let Some((insight, type_name, base_key, insight_key)) = overview_of(r.kind()) else {
        return render(world, r);
    };
    let mut m = rest::meta(r);
    m.insert("type".into(), type_name.into());
    m.insert(base_key.into(), r.spec.parsed());
    if let Some(i) = world.find(insight, r.mesh(), r.name()) {
        m.insert(insight_key.into(), i.spec.parsed());
    }
    Ordered(Value::Object(m))
}

/// Whether `?format=` asks for Kubernetes' form.
fn wants_kubernetes(query: &Query) -> Result<bool, ApiError> {
    match query.get("format") {
        None | Some("" | "universal") => Ok(false),
        Some("k8s" | "kubernetes") => Ok(true),
        Some(_) => {
            let reason = "\"format\" must be one of [\"k8s\", \"kubernetes\", \"universal\"]";
            Err(ApiError::invalid(
                title::GET,
                vec![Parameter::new("", reason)],
            ))
        }
    }
}

/// The response with one resource, in the format that the request asks for.
pub fn formatted(call: &Call, kind: Kind, mut resource: Ordered) -> Result<Response, ApiError> {
    kumactl::make_readable(call, kind, &mut resource.0);
    if !wants_kubernetes(&call.query)? {
        return Ok(body::json(StatusCode::OK, &resource));
    }
    let system = ikada_k8s_resources::Zone::of_config(&call.state.options.config).system_namespace;
    let namespace = call.query.non_empty("namespace").unwrap_or(&system);
    Ok(body::json(
        StatusCode::OK,
        &kubernetes::object(kind, resource.0, namespace),
    ))
}

fn find<'w>(
    call: &Call,
    world: &'w World,
    (kind, mesh, name): (Kind, &str, &str),
) -> Result<&'w Resource, ApiError> {
    check_one(call)?;
    require_mesh(world, kind, mesh)?;
    let found = world
        .find(kind, mesh, name)
        .ok_or_else(|| ApiError::not_found(title::GET))?;
    // The permission was checked against what this node had at the time, which may be another
    // version.
    call.caller.require(Action::Read(found))?;
    Ok(&**found)
}

/// `GET …/{name}`
pub fn one(call: &Call, world: &World) -> Result<Prepared<OneResource>, ApiError> {
    let version = crate::handlers::reads::versions::requested_version(call, world)?;
    let r = version
        .as_deref()
        .map_or_else(|| find(call, world, call.target.id()), Ok)?;
    let mut response = formatted(call, r.kind(), render(world, r))?;
    response.headers_mut().insert(header::ETAG, etag(r.version));
    Ok(response.into())
}

/// `GET …/{name}/_overview`
pub fn overview(call: &Call, world: &World) -> Result<Prepared<OneOverview>, ApiError> {
    if wants_kubernetes(&call.query)? {
        return Err(ApiError::bad_request(
            "bad request: an overview has no Kubernetes form: ask for the resource itself",
        ));
    }
    Ok(body::json(
        StatusCode::OK,
        &render_overview(world, find(call, world, call.target.id())?),
    )
    .into())
}

/// Checks the query of a request for one resource.
pub fn check_one(call: &Call) -> Result<(), ApiError> {
    wants_kubernetes(&call.query).map(drop)
}

/// Checks the query of a request for a list.
pub fn check_list(call: &Call) -> Result<(), ApiError> {
    Page::parse(&call.query)?;
    Order::parse(&call.query)?;
    Filter::parse(call.target.kind, &call.query, &call.template()).map(drop)
}

/// `GET /_kri/{kri}`
pub fn by_kri(call: &Call, world: &World) -> Result<Prepared<OneResource>, ApiError> {
    let exists = |kri: &Kri| {
        world
            .find(kri.kind, &kri.mesh, &stored_name(&call.state, world, kri))
            .is_some()
    };
    let kri = Kri::parse_existing(call.target.param("kri"), exists)
        .map_err(|e| ApiError::bad_request(format!("bad request: {e}")))?;
    let name = stored_name(&call.state, world, &kri);
    call.caller
        .require(Action::get(kri.kind, &kri.mesh, &name))?;
    formatted(
        call,
        kri.kind,
        render(world, find(call, world, (kri.kind, &kri.mesh, &name))?),
    )
    .map(Into::into)
}

/// The name under which this control plane stores the resource with this identifier.
fn stored_name(state: &ApiState, world: &World, kri: &Kri) -> String {
    let local = match state.options.mode {
        Mode::Global => kri.zone.is_empty(),
        Mode::Zone { .. } => kri.zone == state.options.zone,
    };
    let part = |s: &str| (!s.is_empty()).then(|| s.to_owned());
    let stored = |name: &str| world.find(kri.kind, &kri.mesh, name);
    // On a zone, what carries no zone (meshes, resources of an old store) is stored under its plain
    // name.
    let unzoned = kri.zone.is_empty()
        && stored(&kri.name).is_some_and(|r| Kri::of(r) == kri.without_section());
    if local || unzoned {
        kri.name.clone()
    } else {
        synced_name(
            &kri.mesh,
            &kri.name,
            part(&kri.zone).as_deref(),
            part(&kri.namespace).as_deref(),
        )
    }
}

/// `GET …/{kind}`
pub fn list(call: &Call, world: &World) -> Result<Prepared<ResourcePage>, ApiError> {
    page_of(
        call,
        world,
        crate::handlers::reads::versions::requested_list(call, world)?.as_deref(),
        &ProxyFilter::default(),
        render,
    )
    .map(Into::into)
}

/// `GET …/{kind}/_overview`
pub fn overviews(call: &Call, world: &World) -> Result<Prepared<OverviewPage>, ApiError> {
    page_of(
        call,
        world,
        None,
        &ProxyFilter::parse(call, world)?,
        render_overview,
    )
    .map(Into::into)
}

/// A page of the resources that match the query and that the caller may read. `earlier` takes the
/// place of the stored resources.
fn page_of(
    call: &Call,
    world: &World,
    earlier: Option<&[Arc<Resource>]>,
    proxies: &ProxyFilter<'_>,
    show: fn(&World, &Resource) -> Ordered,
) -> Result<Response, ApiError> {
    let kind = call.target.kind;
    let mesh = call.target.one_mesh();
    if let Some(mesh) = mesh.filter(|_| earlier.is_none_or(<[_]>::is_empty)) {
        require_mesh(world, kind, mesh)?;
    }
    let page = Page::parse(&call.query)?;
    let filter = Filter::parse(kind, &call.query, &call.template())?;
    let reads_all = call.caller.reads_all(kind, mesh);
    let is_shown = |r: &Resource| {
        filter.accepts(r) && proxies.accepts(world, r) && (reads_all || call.caller.sees(r))
    };
    let order = Order::parse(&call.query)?;
    let (total, shown) = if earlier.is_none()
        && order.is_none()
        && filter.is_empty()
        && proxies.is_empty()
        && reads_all
    {
        world.page(kind, mesh, page.offset, page.size)
    } else {
        let all: Box<dyn Iterator<Item = &Arc<Resource>> + '_> = match (earlier, mesh) {
            (Some(earlier), _) => Box::new(earlier.iter()),
            (None, Some(mesh)) => Box::new(world.list_in(kind, mesh)),
            (None, None) => Box::new(world.list(kind)),
        };
        let matching = all.filter(|r| is_shown(r));
        match order {
            Some(order) => page.of(order.sorted(matching).into_iter()),
            None => page.of(matching),
        }
    };
    let next = page
        .next(total)
        .map(|offset| call.query.link(&call.url(), offset));

    let bytes: usize = shown.iter().map(|r| r.spec.text().len()).sum();
    if bytes > STREAMED_PAGE_BYTES {
        let world = world.clone();
        let shown: Vec<Arc<Resource>> = shown.into_iter().cloned().collect();
        let items = shown.into_iter().map(move |r| show(&world, &r));
        return Ok(body::streamed_list(total, items, next));
    }

    let items = shown.into_iter().map(|r| show(world, r)).collect();
    Ok(body::json(StatusCode::OK, &List { total, items, next }))
}
