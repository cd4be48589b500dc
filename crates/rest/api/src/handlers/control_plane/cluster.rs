//! `/cluster…`: members, join tokens, snapshots and tuning.

use crate::base::{
    call::Call,
    cluster_admin::{ClusterAdmin, TITLE},
    error::{ApiError, Parameter},
    reply::{Content, Created, Describe, Json, Prepared, Schemas, Unparsed},
};
use axum::{body::Body, response::Response};
use http::{HeaderValue, header};
use ikada_api_types::{
    cluster::{ForceRequest, JoinTokenRequest, Leader, ServerCa, TransferRequest, TuneRequest},
    cluster_status::{ClusterStatus, MemberInfo, NewToken, TokenInfo, TuneReport},
    common::{Empty, Items},
};
use ikada_model::go;
use std::time::Duration;
use tokio_stream::wrappers::ReceiverStream;

/// Header of `GET /cluster/snapshot`: the entry up to which the archive has everything.
const SNAPSHOT_INDEX: &str = "ikada-snapshot-index";
const SNAPSHOT_TYPE: &str = "application/vnd.ikada.snapshot";

fn node(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_| {
        ApiError::invalid(
            TITLE,
            vec![Parameter::new(
                "id",
                format!("{id:?} is not the id of a node"),
            )],
        )
    })
}

fn life(text: &str) -> Result<Duration, ApiError> {
    let invalid = |why: String| ApiError::invalid(TITLE, vec![Parameter::new("validFor", why)]);
    let nanos = go::parse_duration(text).map_err(|e| invalid(format!("is invalid: {e}")))?;
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| invalid("must not be negative".to_owned()))
}

fn admin(call: &Call) -> Result<&dyn ClusterAdmin, ApiError> {
    call.state
        .cluster
        .as_deref()
        .ok_or_else(|| ApiError::not_implemented(TITLE, "the administration of a cluster"))
}

pub async fn status(call: Call) -> Result<Json<ClusterStatus>, ApiError> {
    Ok(Json(admin(&call)?.status().await?))
}

pub async fn members(call: Call) -> Result<Json<Items<MemberInfo>>, ApiError> {
    Ok(Json(admin(&call)?.status().await?.members.into()))
}

pub async fn join_tokens(call: Call) -> Result<Json<Items<TokenInfo>>, ApiError> {
    Ok(Json(admin(&call)?.join_tokens().await?.into()))
}

pub async fn create_join_token(
    call: Call,
    Json(request): Json<JoinTokenRequest>,
) -> Result<Created<NewToken>, ApiError> {
    Ok(Created(
        admin(&call)?
            .create_join_token(life(&request.valid_for)?, request.voter, request.uses)
            .await?,
    ))
}

pub async fn revoke_join_token(call: Call) -> Result<Json<Empty>, ApiError> {
    admin(&call)?
        .revoke_join_token(call.target.param("id"))
        .await?;
    Ok(Json(Empty {}))
}

pub async fn promote(
    call: Call,
    Json(request): Json<ForceRequest>,
) -> Result<Json<Empty>, ApiError> {
    admin(&call)?
        .promote(node(call.target.param("id"))?, request.force)
        .await?;
    Ok(Json(Empty {}))
}

pub async fn remove(
    call: Call,
    Json(request): Json<ForceRequest>,
) -> Result<Json<Empty>, ApiError> {
    admin(&call)?
        .remove(node(call.target.param("id"))?, request.force)
        .await?;
    Ok(Json(Empty {}))
}

pub async fn transfer_leader(
    call: Call,
    Json(request): Json<TransferRequest>,
) -> Result<Json<Leader>, ApiError> {
    Ok(Json(Leader {
        leader: admin(&call)?.transfer_leader(request.to).await?,
    }))
}

pub async fn adopt_ca(call: Call, _: Unparsed<Json<Empty>>) -> Result<Json<ServerCa>, ApiError> {
    Ok(Json(ServerCa {
        ca: admin(&call)?.adopt_ca().await?,
    }))
}

pub async fn tune(
    call: Call,
    Json(request): Json<TuneRequest>,
) -> Result<Json<TuneReport>, ApiError> {
    Ok(Json(admin(&call)?.tune(request.apply).await?))
}

pub async fn untune(call: Call) -> Result<Json<Empty>, ApiError> {
    admin(&call)?.untune().await?;
    Ok(Json(Empty {}))
}

/// A backup of the cluster.
pub struct Archive;

impl Describe for Archive {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        vec![Content::other(SNAPSHOT_TYPE)]
    }
}

/// Streams the archive as it is made. The index is in a header, for the name of the file.
pub async fn snapshot(call: Call) -> Result<Prepared<Archive>, ApiError> {
    let snapshot = match call.reading.level() {
        crate::base::consistency::Level::Stale => admin(&call)?.local_snapshot().await?,
        _ => admin(&call)?.snapshot().await?,
    };
    let mut response = Response::new(Body::from_stream(ReceiverStream::new(snapshot.bytes)));
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static(SNAPSHOT_TYPE),
    );
    headers.insert(SNAPSHOT_INDEX, HeaderValue::from(snapshot.index));
    if let Some(size) = snapshot.size {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    }
    Ok(response.into())
}
