//! Tells a user what the user may do. The answers come from the same decisions that requests get.

use crate::base::{
    auth::{Action, User, Verb},
    backends::EnvoyPage,
    call::Call,
    caller::Caller,
    error::ApiError,
    reply::Json,
};
use ikada_access::rbac::Scope;
use ikada_api_types::auth::{
    AccessAnswer, AccessQuestion, Permissions, Principal, TypePermissions, Verdict,
};
use ikada_model::{
    JsonExt, Key, Kind, Resource, access::is_read_only, decode, kinds::access::Access,
};
use ikada_world::World;
use serde_json::Value;
use std::sync::Arc;

/// The names of the actions that no value of `access` stands for.
const INSPECT: &str = "INSPECT";
const ADMINISTER_CLUSTER: &str = "ADMINISTER_CLUSTER";

struct Asker<'a> {
    call: &'a Call,
    caller: Caller,
    world: Arc<World>,
}

fn verdict(always: bool, sometimes: bool) -> Verdict {
    match (always, sometimes) {
        (true, _) => Verdict::Yes,
        (false, true) => Verdict::Some,
        (false, false) => Verdict::No,
    }
}

fn kind_of(name: &str) -> Result<Kind, ApiError> {
    let kind = Kind::by_name(name).filter(|kind| !kind.descriptor().path.is_empty());
    kind.ok_or_else(|| {
        ApiError::bad_request(format!("bad request: there is no resource type {name:?}"))
    })
}

impl Asker<'_> {
    /// Only an administrator may ask for somebody else.
    async fn new(call: &Call, other: Option<Principal>) -> Result<Asker<'_>, ApiError> {
        let caller = match other {
            Some(other) if call.caller.may(Action::Cluster) => call
                .caller
                .as_user(User::authenticated(other.name, other.groups)),
            Some(_) => {
                return Err(call.caller.denied(
                    &Action::Cluster,
                    ApiError::denied("only an administrator may ask for another user"),
                ));
            }
            None => call.caller.clone(),
        };
        // Without a quorum, requests are decided by what this node has.
        let is_connected = call.state.replicator.contact().is_recent();
        let world = if is_connected {
            call.fresh_world().await.unwrap_or_else(|_| call.world())
        } else {
            call.world()
        };
        Ok(Asker {
            call,
            caller,
            world,
        })
    }

    fn may_send_writes(&self) -> bool {
        self.call
            .state
            .options
            .anonymous_access
            .check(&self.caller.user, true)
            .is_ok()
    }

    fn is_writable(&self, kind: Kind) -> bool {
        self.may_send_writes()
            && !is_read_only(
                self.call.state.options.mode,
                kind,
                self.call.state.options.read_only,
            )
    }

    fn on_resources(&self, access: Access, scope: Scope<'_>) -> Verdict {
        let Scope { kind, mesh, name } = scope;
        let is_read = access == Access::Read;
        if !is_read && !self.is_writable(kind) {
            return Verdict::No;
        }
        let Some(rights) = self.caller.rights(&self.world) else {
            return verdict(
                self.caller.may(Action::Resource {
                    verb: if is_read { Verb::Get } else { Verb::Put },
                    kind,
                    mesh,
                    name,
                }),
                false,
            );
        };
        let could_escalate = !is_read
            && matches!(kind, Kind::AccessRole | Kind::AccessRoleBinding)
            && !rights.is_administrator();
        let is_unlimited = rights.all(access, scope) && !could_escalate;
        match (
            access,
            name.and_then(|name| self.world.find(kind, mesh.unwrap_or_default(), name)),
        ) {
            (Access::Read, Some(stored)) => verdict(rights.allows(access, stored), false),
            (Access::Delete, Some(stored)) => verdict(
                rights.check_write(&stored.key, Some(stored), None).is_ok(),
                false,
            ),
            (Access::Update, Some(stored)) => verdict(
                is_unlimited,
                rights
                    .check_write(&stored.key, Some(stored), Some(stored))
                    .is_ok(),
            ),
            _ => verdict(is_unlimited, rights.some(access, scope)),
        }
    }

    /// It is `None` for an unknown name, and for the values that need a resource type.
    fn on_action(&self, name: &str, mesh: Option<&str>) -> Option<Verdict> {
        let may = |action: Action<'_>| self.caller.may(action);
        let issues = |action: Action<'_>| self.may_send_writes() && may(action);
        let rights = self.caller.rights(&self.world);
        // Without a mesh, a rule for one mesh makes the answer "some".
        let in_some_mesh = |access| {
            rights
                .as_ref()
                .is_some_and(|rights| rights.check(access, mesh).is_ok())
        };
        let view = |access, page| {
            let action = Action::envoy(page, Kind::Dataplane, mesh.unwrap_or_default(), "");
            verdict(may(action), in_some_mesh(access))
        };
        let zone_token = |access, scope: &str| {
            verdict(
                issues(Action::ZoneToken {
                    zone: "",
                    scope: &[scope.to_owned()],
                }),
                self.may_send_writes()
                    && rights
                        .as_ref()
                        .is_some_and(|it| it.check(access, None).is_ok()),
            )
        };
        Some(
            match Access::ALL
                .into_iter()
                .find(|access| access.as_str() == name)
            {
                None if name == INSPECT => {
                    let in_one = mesh.is_none()
                        && self.world.list(Kind::Mesh).any(|mesh| {
                            may(Action::Inspect {
                                mesh: Some(mesh.name()),
                            })
                        });
                    verdict(may(Action::Inspect { mesh }), in_one)
                }
                None if name == ADMINISTER_CLUSTER => verdict(may(Action::Cluster), false),
                None | Some(Access::Create | Access::Update | Access::Delete | Access::Read) => {
                    return None;
                }
                Some(access @ Access::GenerateDataplaneToken) => {
                    let any = ikada_pki::token::DataplaneClaims {
                        mesh: mesh.unwrap_or_default().to_owned(),
                        ..Default::default()
                    };
                    verdict(
                        issues(Action::DataplaneToken(Some(&any))),
                        self.may_send_writes() && in_some_mesh(access),
                    )
                }
                Some(Access::GenerateUserToken) => {
                    let is_allowed = issues(Action::UserToken);
                    verdict(
                        is_allowed
                            && rights
                                .as_ref()
                                .is_none_or(|rights| rights.is_administrator()),
                        is_allowed,
                    )
                }
                Some(access @ Access::GenerateZoneCpToken) => zone_token(access, "cp"),
                Some(access @ Access::GenerateZoneToken) => zone_token(access, "ingress"),
                Some(access @ Access::ViewConfigDump) => view(access, EnvoyPage::ConfigDump),
                Some(access @ Access::ViewStats) => view(access, EnvoyPage::Stats),
                Some(access @ Access::ViewClusters) => view(access, EnvoyPage::Clusters),
                Some(access @ Access::SendRequest) => {
                    let mesh = mesh.unwrap_or_default();
                    verdict(
                        issues(Action::Send {
                            mesh,
                            client: Some(""),
                        }),
                        self.may_send_writes() && in_some_mesh(access),
                    )
                }
                Some(Access::ViewControlPlaneMetadata) => verdict(may(Action::Metadata), false),
            },
        )
    }

    fn on_body(&self, body: &Value) -> Result<AccessAnswer, ApiError> {
        let kind = kind_of(body["type"].text())?;
        let decoded =
            decode::decode(kind, body).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let key = Key::new(
            kind,
            decoded.mesh.as_deref().unwrap_or_default(),
            &decoded.name,
        );
        let new = Resource::new(key.clone(), decoded.spec);
        let write = Action::Write {
            key: &key,
            stored: self.world.get(&key).map(|stored| &**stored),
            new: Some(&new),
        };
        let reason = match self.caller.decide(&self.world, &write) {
            Err(error) => Some(
                error
                    .parameters
                    .into_iter()
                    .next()
                    .map_or(error.detail, |parameter| parameter.reason),
            ),
            Ok(()) => (!self.is_writable(kind))
                .then(|| format!("this control plane does not take this user's writes of {kind}")),
        };
        Ok(AccessAnswer {
            allowed: verdict(reason.is_none(), false),
            reason,
        })
    }
}

/// `POST /auth/can-i`
pub async fn answer(
    call: Call,
    Json(question): Json<AccessQuestion>,
) -> Result<Json<AccessAnswer>, ApiError> {
    let asker = Asker::new(&call, question.user).await?;
    if let Some(body) = &question.resource {
        return asker.on_body(body).map(Json);
    }
    let mesh = question.mesh.as_deref();
    let name = question.name.as_deref();
    let allowed = match Access::ALL
        .into_iter()
        .find(|access| access.as_str() == question.access && access.is_for_resources())
    {
        Some(access) => asker.on_resources(
            access,
            Scope {
                kind: kind_of(question.kind.as_deref().unwrap_or_default())?,
                mesh,
                name,
            },
        ),
        None => asker.on_action(&question.access, mesh).ok_or_else(|| {
            let known = Access::ALL.map(Access::as_str).join(", ");
            ApiError::bad_request(format!(
                "bad request: \"access\" must be one of {known}, {INSPECT}, {ADMINISTER_CLUSTER}"
            ))
        })?,
    };
    Ok(Json(AccessAnswer {
        allowed,
        reason: None,
    }))
}

/// `GET /auth/permissions`
pub async fn permissions(call: Call) -> Result<Json<Permissions>, ApiError> {
    let other = call.query.get("as").map(|name| Principal {
        name: name.to_owned(),
        groups: call.query.all("asGroup").map(str::to_owned).collect(),
    });
    let asker = Asker::new(&call, other).await?;
    let mesh = call.query.non_empty("mesh");
    let of_kind = |kind: Kind| {
        let on = |access| {
            asker.on_resources(
                access,
                Scope {
                    kind,
                    mesh,
                    name: mesh.filter(|_| matches!(kind, Kind::Mesh | Kind::MeshInsight)),
                },
            )
        };
        let permissions = TypePermissions {
            read: on(Access::Read),
            create: on(Access::Create),
            update: on(Access::Update),
            delete: on(Access::Delete),
        };
        (kind.name().to_owned(), permissions)
    };
    let types = Kind::all()
        .filter(|kind| !kind.descriptor().path.is_empty())
        .map(of_kind)
        .collect();
    let names = Access::ALL
        .map(Access::as_str)
        .into_iter()
        .chain([INSPECT, ADMINISTER_CLUSTER]);
    let actions = names
        .filter_map(|name| Some((name.to_owned(), asker.on_action(name, mesh)?)))
        .collect();
    let user = Principal {
        name: asker.caller.user.name.clone(),
        groups: asker.caller.user.groups.clone(),
    };
    Ok(Json(Permissions {
        user,
        types,
        actions,
    }))
}
