//! The one place where the API asks whether a user may do something, records the attempt, and
//! writes.

use crate::base::{
    audit,
    auth::{Action, AnonymousAccess, User, Verb},
    error::{ApiError, Parameter},
    observer::RequestObserver,
    origin::{self, OverSocket},
    rbac,
    state::ApiState,
};
use axum::extract::ConnectInfo;
use http::{Method, StatusCode, Uri, header, request::Parts};
use ikada_access::{
    audit::{Actor, Outcome, Record, Token},
    rbac::Rights,
};
use ikada_model::{Key, Kind, Resource};
use ikada_shares::Holder;
use ikada_trace::{SpanContext, Tracer};
use ikada_world::{
    Applied, Author, Command, CommandId, Op, ProposeError, Reason, Rejection, World,
};
use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// What the audit log and the history say about a request.
struct Request {
    method: Method,
    uri: Uri,
    address: Option<IpAddr>,
    /// The endpoint leaves the decision to its handler, which has not asked for one yet.
    is_undecided: AtomicBool,
    /// The tracer and the span of a traced request.
    trace: (Tracer, Option<SpanContext>),
}

/// The user of one request.
#[derive(Clone)]
pub struct Caller {
    /// Who it is.
    pub user: Arc<User>,
    state: Arc<ApiState>,
    request: Arc<Request>,
    /// It owns the Unix socket, and so could change the data directory. Roles do not limit it,
    /// which is the way out of a lock-out.
    is_owner: bool,
    /// The reason that the user gave for a write.
    note: String,
    /// The request only asks about a write, so a denial is not an attempt.
    only_asks: bool,
}

impl Caller {
    pub(crate) fn new(state: Arc<ApiState>, user: User, parts: &Parts) -> Self {
        let address = parts
            .extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|peer| peer.0.ip().to_canonical());
        let traced = parts
            .extensions
            .get::<Arc<dyn RequestObserver>>()
            .and_then(|observer| observer.trace());
        let trace = traced
            .map(|(tracer, span)| (tracer.clone(), Some(span)))
            .unwrap_or_default();
        let request = Request {
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            address,
            is_undecided: AtomicBool::new(false),
            trace,
        };
        let is_owner = parts.extensions.get::<OverSocket>().is_some()
            && !parts.headers.contains_key(header::AUTHORIZATION)
            && user == User::admin()
            && origin::is_local(parts);
        Caller {
            user: Arc::new(user),
            state,
            request: Arc::new(request),
            is_owner,
            note: String::new(),
            only_asks: false,
        }
    }

    /// Sets the reason that the history and the audit log keep with this caller's writes.
    pub(crate) fn with_note(self, note: String) -> Self {
        Caller { note, ..self }
    }

    /// Keeps denied writes out of the audit log, as for `can-i`. The request must write nothing.
    pub(crate) fn only_ask(&mut self) {
        self.only_asks = true;
    }

    /// The same request from another user.
    pub(crate) fn as_user(&self, user: User) -> Caller {
        Caller {
            user: Arc::new(user),
            is_owner: false,
            ..self.clone()
        }
    }

    /// The user's roles. It is `None` if roles do not decide.
    pub(crate) fn rights<'w>(&'w self, world: &'w World) -> Option<Rights<'w>> {
        self.state
            .options
            .rbac
            .as_ref()
            .filter(|_| !self.is_owner)
            .map(|rbac| rbac.rights(world, &self.user.name, &self.user.groups))
    }

    pub(crate) fn decide(&self, world: &World, action: &Action<'_>) -> Result<(), ApiError> {
        match self.rights(world) {
            Some(rights) => rbac::decide(&rights, world, action).map_err(|denial| ApiError {
                parameters: vec![Parameter::new("access", denial.to_string())],
                ..ApiError::denied(format!("{} cannot access the resource", self.user))
            }),
            None if self.state.options.rbac.is_some() => Ok(()),
            None => self
                .state
                .options
                .access
                .check(world, &self.user, action)
                .map_err(|denied| ApiError::denied(denied.to_string())),
        }
    }

    /// Demands the permission for something that the user has asked to do. The error is a 403.
    pub fn require(&self, action: Action<'_>) -> Result<(), ApiError> {
        let world = self.state.replicator.world();
        self.decide(&world, &action)
            .map_err(|error| self.denied(&action, error))?;
        if self.state.audit.is_some()
            && audit::is_recorded_when_allowed(
                &action,
                &self.request.method,
                self.request.uri.path(),
            )
        {
            self.record(audit::describe(&world, &action, Outcome::Allowed));
        }
        self.request.is_undecided.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Records a denied attempt, and returns its error.
    pub(crate) fn denied(&self, action: &Action<'_>, error: ApiError) -> ApiError {
        let is_write = match action {
            Action::Resource { verb, .. } => matches!(verb, Verb::Put | Verb::Delete),
            other => matches!(other, Action::Write { .. }),
        };
        if self.only_asks && is_write {
            return error;
        }
        let reason = error
            .parameters
            .first()
            .map_or(&error.detail, |parameter| &parameter.reason);
        self.record(Record {
            reason,
            ..audit::describe(&self.state.replicator.world(), action, Outcome::Denied)
        });
        error
    }

    /// Adds the user and the request to a record, and hands it to the audit log.
    pub(crate) fn record(&self, record: Record<'_>) {
        let Some(audit) = &self.state.audit else {
            return;
        };
        let request = format!("{} {}", self.request.method, self.request.uri.path());
        let address = self.address();
        let user = Some(Actor {
            name: &self.user.name,
            groups: &self.user.groups,
        });
        audit.record(
            &self.state.replicator.world(),
            Record {
                user,
                request: &request,
                address: &address,
                ..record
            },
        );
    }

    /// Records that the answer shows a key which is inline in a resource, as a read of the mesh's
    /// secrets.
    pub(crate) fn record_inline_key(&self, mesh: &str) {
        let read = audit::describe(
            &self.state.replicator.world(),
            &Action::list(Kind::Secret, Some(mesh)),
            Outcome::Allowed,
        );
        self.record(Record {
            reason: "the answer shows an inline key",
            ..read
        });
    }

    /// Records the id and the claims of a token that was generated for this action.
    pub(crate) fn record_token(&self, action: &Action<'_>, token: &str) {
        // A token that is too long to be read is never accepted.
        if let Some(token) = Token::of(token) {
            self.record_grant(action, token);
        }
    }

    /// Records a token of any form that was generated for this action.
    pub(crate) fn record_grant(&self, action: &Action<'_>, token: Token) {
        self.record(Record {
            token: Some(token),
            ..audit::describe(&self.state.replicator.world(), action, Outcome::Allowed)
        });
    }

    /// Whose share of the node's pools the request takes. Anonymous callers differ by their
    /// addresses.
    pub(crate) fn holder(&self) -> Holder {
        let options = &self.state.options;
        let is_open = options.rbac.is_none() && options.anonymous_access == AnonymousAccess::Write;
        let is_anonymous = *self.user == User::anonymous();
        let name = match self.request.address {
            Some(address) if is_anonymous => Holder::name_of(address),
            _ => format!("user {}", self.user.name).into(),
        };
        if self.may(Action::Cluster) {
            Holder::Administrator(name)
        } else if is_anonymous && is_open {
            Holder::Unconfined(name)
        } else {
            Holder::Tenant(name)
        }
    }

    fn address(&self) -> String {
        self.request
            .address
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    /// Demands the permission for each resource that these operations write or delete.
    pub fn require_writes(&self, world: &World, ops: &[Op]) -> Result<(), ApiError> {
        for op in ops {
            let (key, new) = match op {
                Op::Put(put) => (
                    &put.key,
                    Some(
                        Resource::new(put.key.clone(), put.spec.clone())
                            .with_labels(put.labels.clone()),
                    ),
                ),
                Op::Delete { key, .. } => (key, None),
                _ => continue,
            };
            self.require(Action::Write {
                key,
                stored: world.get(key).map(|stored| &**stored),
                new: new.as_ref(),
            })?;
        }
        Ok(())
    }

    /// Whether the user could do this. It is for choosing what an answer shows, and does not count
    /// as an attempt.
    pub fn may(&self, action: Action<'_>) -> bool {
        let world = self.state.replicator.world();
        match self.rights(&world) {
            Some(rights) => rbac::decide(&rights, &world, &action).is_ok(),
            None => self.decide(&world, &action).is_ok(),
        }
    }

    /// Whether the user may see this version of a resource.
    pub fn sees(&self, resource: &Resource) -> bool {
        self.may(Action::Read(resource))
    }

    /// Whether the user may see the stored resource with this key. If there is none, the user must
    /// be allowed to see it with any content.
    pub fn reads(&self, key: &Key) -> bool {
        self.reads_any_version(key)
            || self
                .state
                .replicator
                .world()
                .get(key)
                .is_some_and(|stored| self.sees(stored))
    }

    /// Whether the user may see the resource with this key, whatever its content.
    pub fn reads_any_version(&self, key: &Key) -> bool {
        self.may(Action::Resource {
            verb: Verb::ListAll,
            kind: key.kind,
            mesh: Some(&key.mesh),
            name: Some(&key.name),
        })
    }

    /// Whether a list of this kind needs no filter.
    pub fn reads_all(&self, kind: Kind, mesh: Option<&str>) -> bool {
        self.may(Action::list_all(kind, mesh))
    }

    /// Whether roles allow the user some writes and not others, so that a decision holds only for
    /// the stored version that it was made for.
    pub(crate) fn is_limited(&self) -> bool {
        self.rights(&self.state.replicator.world())
            .is_some_and(|rights| !rights.is_administrator())
    }

    /// Checks that an administrator remains after these operations. The error is a 409.
    pub fn check_lock_out(&self, world: &World, ops: &[Op]) -> Result<(), ApiError> {
        let (Some(rbac), Some((key, is_delete))) = (
            &self.state.options.rbac,
            ops.iter().find_map(access_control_write),
        ) else {
            return Ok(());
        };
        rbac.keep_an_administrator(world, &mut ops.to_vec())
            .map_err(|lock_out| {
                let error = ApiError::new(
                    StatusCode::CONFLICT,
                    "Administrators would be locked out",
                    lock_out.to_string(),
                );
                self.denied(
                    &if is_delete {
                        Action::delete(key)
                    } else {
                        Action::put(key)
                    },
                    error,
                )
            })
    }

    /// Proposes a write of this user.
    pub async fn commit(&self, id: CommandId, mut ops: Vec<Op>) -> Result<Applied, ProposeError> {
        // The router turns a panic into a 500.
        assert!(
            !self.is_undecided(),
            "a handler writes without having asked for the permission"
        );
        let store = &self.state.replicator;
        let _permit = store.quota().admit(&store.world(), &ops)?;

        let own = ops.len();
        if let Some(rbac) = &self.state.options.rbac {
            // After `check_lock_out`, this fails only if another write came in between.
            rbac.keep_an_administrator(&self.state.replicator.world(), &mut ops)
                .map_err(|lock_out| ProposeError::Unavailable(lock_out.to_string()))?;
        }
        let guards: Vec<Key> = ops[own..]
            .iter()
            .filter_map(|op| {
                if let Op::Require { key, .. } = op {
                    Some(key.clone())
                } else {
                    None
                }
            })
            .collect();
        let author = Author {
            address: self.address(),
            note: self.note.clone(),
            ..Author::user(self.user.name.as_str(), &self.user.groups)
        };
        let (tracer, span) = &self.request.trace;
        match tracer
            .propose(
                &*self.state.replicator,
                Command { id, ops },
                author,
                span.as_slice(),
            )
            .await
        {
            // The binding that was to remain has changed, so the write must be built again.
            Err(ProposeError::Rejected(r)) if guards.contains(&r.key) => {
                Err(ProposeError::Rejected(Rejection {
                    reason: Reason::Conflict,
                    ..r
                }))
            }
            result => result,
        }
    }

    /// From now on the request can neither write nor succeed until its handler has called
    /// [`Caller::require`].
    pub(crate) fn leave_to_handler(&self) {
        self.request.is_undecided.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_undecided(&self) -> bool {
        self.request.is_undecided.load(Ordering::Relaxed)
    }
}

/// The key of an operation on a kind of access control, and whether it deletes.
fn access_control_write(op: &Op) -> Option<(&Key, bool)> {
    match op {
        Op::Put(put) if put.key.kind.is_access_control() => Some((&put.key, false)),
        Op::Delete { key, .. } if key.kind.is_access_control() => Some((key, true)),
        _ => None,
    }
}
