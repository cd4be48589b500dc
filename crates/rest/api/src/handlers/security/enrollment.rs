//! `POST /enrollments`: validates and authorizes a request for an enrollment token. `cp` knows the
//! addresses and keys, and makes the token.

use crate::base::{
    auth::Action,
    backends::{ApprovedEnrollment, Credential, Enroller},
    call::Call,
    error::{ApiError, Parameter},
    reply::{Created, Json, Unparsed},
};
use ikada_access::{audit::Token, lifetimes::Limit};
use ikada_api_types::{
    common::Empty,
    enrollment::{Enrollee, Enrollment, EnrollmentKeys, EnrollmentRequest, ServicePort},
};
use ikada_model::{Mode, checks, dataplane::PLACEHOLDER_PORT, go, ident, labels};
use ikada_pki::token::{DataplaneClaims, ZoneClaims};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

pub const TITLE: &str = "Could not create an enrollment token";
const SERVICE: &str = "kuma.io/service";
const PROTOCOLS: [&str; 5] = ["http", "http2", "grpc", "tcp", "kafka"];
/// The most tags, addresses and further ports.
const MAX_ITEMS: usize = 32;

/// The lifetime that was asked for, or else the usual one within the limit.
fn lifetime(
    field: &str,
    text: Option<&str>,
    usual: Duration,
    limit: Limit,
    found: &mut Vec<Parameter>,
) -> Duration {
    let Some(text) = text else {
        return limit.shorten(usual);
    };
    let parsed = go::parse_duration(text)
        .ok()
        .and_then(|nanos| u64::try_from(nanos).ok())
        .map(Duration::from_nanos)
        .unwrap_or_default();
    if parsed.as_secs() == 0 {
        found.push(Parameter::new(
            field,
            "must be a duration of at least a second, such as 1h",
        ));
    }
    found.extend(
        limit
            .check(parsed)
            .err()
            .map(|too_long| Parameter::new(field, too_long.to_string())),
    );
    parsed
}

fn violations(request: &EnrollmentRequest, mode: Mode) -> Vec<Parameter> {
    use Enrollee::{Egress, Gateway, Ingress, Node, Sidecar, Zone};
    let r = request;
    let mut found = Vec::new();
    let mut require = |holds: bool, field: &str, reason: &str| {
        found.extend((!holds).then(|| Parameter::new(field, reason)))
    };
    let applicable: [(&str, bool, &[Enrollee]); 12] = [
        ("name", !r.name.is_empty(), &[Sidecar, Gateway, Zone]),
        ("mesh", r.mesh.is_some(), &[Sidecar, Gateway]),
        ("tags", !r.tags.is_empty(), &[Sidecar, Gateway]),
        ("labels", !r.labels.is_empty(), &[Sidecar, Gateway]),
        ("port", r.port.is_some(), &[Sidecar, Ingress, Egress]),
        ("closed", r.closed, &[Ingress]),
        ("protocol", r.protocol.is_some(), &[Sidecar]),
        ("morePorts", !r.more_ports.is_empty(), &[Sidecar]),
        (
            "machineAddresses",
            !r.machine_addresses.is_empty(),
            &[Sidecar],
        ),
        ("uses", r.uses.is_some(), &[Node]),
        (
            "renewFor",
            r.renew_for.is_some(),
            &[Sidecar, Gateway, Ingress, Egress, Zone],
        ),
        (
            "addresses",
            !r.addresses.is_empty(),
            &[Sidecar, Gateway, Ingress, Egress, Zone],
        ),
    ];
    for (field, is_set, types) in applicable {
        require(
            !is_set || types.contains(&r.enrollee),
            field,
            "does not apply to this type",
        );
    }
    let name_error = match r.enrollee {
        Sidecar | Gateway => ident::name_error(&r.name),
        Zone => ident::zone_error(&r.name),
        _ => None,
    };
    require(name_error.is_none(), "name", name_error.unwrap_or_default());
    match r.enrollee {
        Node => {}
        Zone => require(
            mode == Mode::Global,
            "type",
            "zones are enrolled on a global, and this control plane is a zone",
        ),
        _ => require(
            mode != Mode::Global,
            "type",
            "proxies are enrolled on a node of their zone, and this control plane is a global",
        ),
    }
    require(r.port != Some(0), "port", "must be from 1 to 65535");
    if r.enrollee == Sidecar {
        require(
            r.port.is_some() || (r.protocol.is_none() && r.more_ports.is_empty()),
            "port",
            "must be given with a protocol or further ports",
        );
        let mut all = r.port.iter().chain(r.more_ports.iter().map(|it| &it.port));
        require(
            all.all(|port| u32::from(*port) != PLACEHOLDER_PORT),
            "port",
            "must not be 49151, which in a Dataplane stands for no port",
        );
    }
    let is_protocol =
        |protocol: &Option<String>| protocol.as_deref().is_none_or(|it| PROTOCOLS.contains(&it));
    require(
        is_protocol(&r.protocol),
        "protocol",
        "must be http, http2, grpc, tcp or kafka",
    );
    let mut ports = BTreeSet::from_iter(r.port);
    let is_new_port =
        |it: &ServicePort| it.port != 0 && ports.insert(it.port) && is_protocol(&it.protocol);
    require(
        r.more_ports.len() <= MAX_ITEMS && r.more_ports.iter().all(is_new_port),
        "morePorts",
        "must be at most 32 different ports from 1 to 65535, with the protocols of `protocol`",
    );
    let is_short = |text: &String| (1..=253).contains(&text.len());
    let is_tag = |(key, value): (&String, &String)| {
        is_short(key) && is_short(value) && ![SERVICE, "kuma.io/protocol"].contains(&key.as_str())
    };
    let reason = "must be at most 32 pairs of 1 to 253 bytes each, without kuma.io/service and \
                  kuma.io/protocol";
    require(
        r.tags.len() <= MAX_ITEMS && r.tags.iter().all(is_tag),
        "tags",
        reason,
    );
    let is_label = |pair: (&String, &String)| is_tag(pair) && pair.0 != labels::WORKLOAD;
    let reason = "must be at most 32 pairs of 1 to 253 bytes each, without kuma.io/service, \
                  kuma.io/protocol and kuma.io/workload";
    require(
        r.labels.len() <= MAX_ITEMS && r.labels.iter().all(is_label),
        "labels",
        reason,
    );
    let is_network = |text: &String| checks::ip(text).is_some() || checks::is_cidr(text);
    require(
        r.machine_addresses.len() <= MAX_ITEMS && r.machine_addresses.iter().all(is_network),
        "machineAddresses",
        "must be at most 32 IP addresses or networks, such as 192.0.2.0/24",
    );
    let scheme = if r.enrollee == Zone { "grpcs" } else { "https" };
    let is_url = |text: &String| {
        let is_plain = is_short(text) && !text.contains(',');
        is_plain
            && text.parse::<http::Uri>().is_ok_and(|url| {
                url.scheme_str() == Some(scheme) && url.port().is_some() && url.path() == "/"
            })
    };
    require(
        r.addresses.len() <= MAX_ITEMS && r.addresses.iter().all(is_url),
        "addresses",
        &format!("must be at most 32 URLs {scheme}://HOST:PORT"),
    );
    found
}

fn credential(request: &EnrollmentRequest, own_zone: &str) -> Credential {
    let zone = |zone: &str, scope: &str| {
        Credential::Zone(ZoneClaims {
            zone: zone.to_owned(),
            scope: vec![scope.to_owned()],
            renew_for: None,
        })
    };
    match request.enrollee {
        Enrollee::Node => Credential::Node,
        Enrollee::Zone => zone(&request.name, "cp"),
        Enrollee::Ingress => zone(own_zone, "ingress"),
        Enrollee::Egress => zone(own_zone, "egress"),
        Enrollee::Sidecar | Enrollee::Gateway => {
            let tags = request
                .tags
                .clone()
                .into_iter()
                .chain([(SERVICE.to_owned(), request.name.clone())]);
            let labels = [("app".to_owned(), request.name.clone())]
                .into_iter()
                .chain(request.labels.clone());
            Credential::Dataplane(DataplaneClaims {
                name: String::new(),
                mesh: request.mesh.clone().unwrap_or_else(|| "default".to_owned()),
                tags: tags.map(|(key, value)| (key, vec![value])).collect(),
                proxy_type: if request.enrollee == Enrollee::Gateway {
                    "gateway"
                } else {
                    "sidecar"
                }
                .to_owned(),
                labels: Some(labels.map(|(key, value)| (key, vec![value])).collect()),
                workload: request.name.clone(),
                addresses: request.machine_addresses.clone(),
                only_calls: request.only_calls(),
            })
        }
    }
}

pub async fn create(
    call: Call,
    Json(mut request): Json<EnrollmentRequest>,
) -> Result<Created<Enrollment>, ApiError> {
    let credential = credential(&request, &call.state.options.zone);
    let action = match &credential {
        Credential::Dataplane(claims) => Action::DataplaneToken(Some(claims)),
        Credential::Zone(claims) => Action::ZoneToken {
            zone: &claims.zone,
            scope: &claims.scope,
        },
        Credential::Node => Action::Cluster,
    };
    // This node may not have applied the deletion of a binding yet.
    call.state.fresh_world(TITLE).await?;
    call.caller.require(action)?;
    let mut found = violations(&request, call.state.options.mode);
    let limits = call.state.options.token_lifetimes;
    let usual = Duration::from_hours(if request.enrollee == Enrollee::Zone {
        8760
    } else {
        1
    });
    let valid_for = lifetime(
        "validFor",
        request.valid_for.as_deref(),
        usual,
        limits.valid_for,
        &mut found,
    );
    let renew_for = lifetime(
        "renewFor",
        request.renew_for.as_deref(),
        Duration::from_hours(720),
        limits.renew_for,
        &mut found,
    );
    request
        .valid_for
        .get_or_insert_with(|| ikada_access::lifetimes::format(valid_for));
    if !found.is_empty() {
        return Err(ApiError::invalid(TITLE, found));
    }
    let enroller = call
        .state
        .enroller
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented(TITLE, "enrollment"))?;
    let claims = serde_json::to_value(&request).unwrap_or_default();
    let enrolled = enroller
        .enroll(ApprovedEnrollment {
            request,
            credential: credential.clone(),
            valid_for,
            renew_for,
        })
        .await;
    let enrolled = enrolled.map_err(|e| ApiError {
        title: TITLE.into(),
        ..ApiError::from(e)
    })?;
    let expires_at = ikada_model::Timestamp::from(SystemTime::now() + valid_for);
    call.caller.record_grant(
        &action,
        Token {
            id: enrolled.id.clone(),
            expires_at,
            claims,
        },
    );
    Ok(Created(enrolled))
}

pub const KEY_TITLE: &str = "Could not rotate the key of enrolled zone proxies";

fn key_owner(call: &Call) -> Result<&dyn Enroller, ApiError> {
    if call.state.options.mode == Mode::Global {
        return Err(ApiError::new(
            http::StatusCode::BAD_REQUEST,
            KEY_TITLE,
            "each zone has its own key, and this control plane is a global",
        ));
    }
    call.state
        .enroller
        .as_deref()
        .ok_or_else(|| ApiError::not_implemented(KEY_TITLE, "enrollment"))
}

pub async fn add_key(
    call: Call,
    _: Unparsed<Json<Empty>>,
) -> Result<Json<EnrollmentKeys>, ApiError> {
    let keys = key_owner(&call)?.add_key().await.map_err(|e| ApiError {
        title: KEY_TITLE.into(),
        ..ApiError::from(e)
    })?;
    Ok(Json(EnrollmentKeys { keys }))
}

pub async fn delete_old_keys(call: Call) -> Result<Json<EnrollmentKeys>, ApiError> {
    let keys = key_owner(&call)?
        .delete_old_keys()
        .await
        .map_err(|e| ApiError {
            title: KEY_TITLE.into(),
            ..ApiError::from(e)
        })?;
    Ok(Json(EnrollmentKeys { keys }))
}
