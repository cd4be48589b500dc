//! One row of the table of endpoints. Routing, the access check, waiting for changes and the
//! OpenAPI document all follow from it.

use crate::base::{
    call::Call,
    error::{ApiError, title},
    fair_queue::FairQueue,
    interest::Watches,
    options::ApiOptions,
    path::{Pattern, Target},
    permission::Permission,
    reply::{Content, Describe, Reply, RequestBody, Schemas},
};
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Method;
use ikada_model::{Key, Kind, Mode, kinds::access::Access};
use ikada_world::World;
use ikada_zone_state::sync::view::all_zones;
use std::sync::Arc;

/// The default limit of a request body, in bytes.
const SMALL_REQUEST: usize = 1 << 20;
/// The limit of a body with a batch, in bytes.
const MAX_BATCH_BYTES: usize = 128 << 20;

/// The queue of [`Cost::Large`]. Waiting reads wake together, so a caller may have as many in it as
/// the API allows to wait.
static LARGE_VIEWS: FairQueue = FairQueue::new(16, usize::MAX);

type Handler =
    Box<dyn Fn(Call, Bytes) -> BoxFuture<'static, Result<Response, ApiError>> + Send + Sync>;
type ViewFn = dyn Fn(&Call, &World) -> Result<Response, ApiError> + Send + Sync;
/// Describes a request or response body.
pub type Description = fn(&mut Schemas) -> Vec<Content>;

/// The values that a parameter takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    /// Any text.
    Text,
    /// Any text. The parameter may be repeated.
    Texts,
    /// `true` or `false`.
    Flag,
    /// A whole number from the first bound to the second.
    Number(u64, u64),
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A map, written as `name[key]=value`.
    Map,
}

/// A parameter of the query, or a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Param {
    /// Its name.
    pub name: &'static str,
    /// Its values.
    pub values: Values,
    /// What it does, in a sentence.
    pub description: &'static str,
    /// Whether a request without it is refused.
    pub is_required: bool,
}

impl Param {
    /// An optional parameter.
    pub const fn new(name: &'static str, values: Values, description: &'static str) -> Self {
        Param {
            name,
            values,
            description,
            is_required: false,
        }
    }
    /// A parameter that takes any text.
    pub const fn text(name: &'static str, description: &'static str) -> Self {
        Param::new(name, Values::Text, description)
    }
    /// A parameter that takes `true` or `false`.
    pub const fn flag(name: &'static str, description: &'static str) -> Self {
        Param::new(name, Values::Flag, description)
    }
    /// A parameter that takes a whole number that is not negative.
    pub const fn number(name: &'static str, description: &'static str) -> Self {
        Param::new(name, Values::Number(0, i64::MAX as u64), description)
    }
    /// Marks the parameter as required. The handler enforces that.
    #[must_use]
    pub const fn required(self) -> Self {
        Param {
            is_required: true,
            ..self
        }
    }
}

/// Where the handler of a view runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// On the thread that serves the request. This is for work that does not grow with the mesh.
    Small,
    /// On the blocking pool.
    Large,
    /// On the blocking pool, within the budget of one proxy's policies.
    Budgeted,
}

/// An endpoint of the API.
pub struct Endpoint {
    /// Its method.
    pub method: Method,
    /// Its path, with parameters in braces. `{kind}` stands for the path of each of
    /// [`Endpoint::served_kinds`].
    pub path: &'static str,
    /// What a caller must be allowed to do.
    pub permission: Permission,
    /// The changes that a request with `index` waits for.
    pub watches: Watches,
    /// Its OpenAPI operation id, which is empty for a hidden endpoint. `{Kind}` in it makes one
    /// operation for each kind.
    pub id: &'static str,
    /// What it does. The first sentence is the summary.
    pub description: &'static str,
    /// The parameters of its query.
    pub params: Vec<Param>,
    /// The headers that it reads.
    pub header_params: Vec<Param>,
    /// Its request body, if it has one.
    pub request: Option<Description>,
    /// Its successful responses.
    pub response: Description,
    /// The title of the errors that the router gives for it.
    pub error_title: &'static str,
    /// Whether it makes the control plane connect to an address that a caller can choose.
    pub dials_out: bool,
    /// Whether it changes nothing, so that it ends when its client leaves.
    pub(crate) only_reads: bool,
    /// Whether a global answers it from what zones have synced.
    pub(crate) is_about_zones: bool,
    pub(crate) pattern: Pattern,
    pub(crate) serves: fn(Kind) -> bool,
    pub(crate) fixed_kind: Option<Kind>,
    /// Whether a node with these settings serves the path.
    pub is_enabled: fn(&ApiOptions) -> bool,
    pub(crate) ignores_base_path: bool,
    pub(crate) is_confidential: fn(&Target) -> bool,
    pub(crate) attempt: Option<Access>,
    pub(crate) validate: fn(&Call) -> Result<(), ApiError>,
    pub(crate) max_body: usize,
    pub(crate) resource_depth: Option<usize>,
    pub(crate) takes_batch: bool,
    pub(crate) runs: Cost,
    pub(crate) handler: Handler,
}

/// On a global, the world in which the rules of a proxy are matched. Its own services have the
/// labels by which the policies find them in a zone.
fn with_synced_labels(call: &Call, world: &World) -> Option<World> {
    let proxy = Key::new(call.target.kind, call.target.mesh(), call.target.name());
    let kinds = Kind::all().filter(|kind| kind.descriptor().is_destination());
    (call.endpoint.is_about_zones && call.state.options.mode == Mode::Global)
        .then(|| all_zones(world, &proxy, kinds, &[]))
}

impl Endpoint {
    fn new(
        method: Method,
        path: &'static str,
        permission: Permission,
        response: Description,
        handler: Handler,
    ) -> Self {
        let pattern = Pattern::new(path);
        Endpoint {
            only_reads: method.is_safe(),
            method,
            path,
            permission,
            watches: Watches::Nothing,
            id: "",
            description: "",
            params: Vec::new(),
            header_params: Vec::new(),
            request: None,
            response,
            error_title: title::GET,
            dials_out: false,
            is_about_zones: false,
            fixed_kind: pattern.literal_kind(),
            pattern,
            serves: |_| true,
            is_enabled: |_| true,
            ignores_base_path: false,
            is_confidential: |target| target.kind.descriptor().admin_only,
            attempt: None,
            validate: |_| Ok(()),
            max_body: SMALL_REQUEST,
            resource_depth: None,
            takes_batch: false,
            runs: Cost::Large,
            handler,
        }
    }

    fn without_body<R, F>(
        method: Method,
        path: &'static str,
        permission: Permission,
        handler: fn(Call) -> F,
    ) -> Self
    where
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        let handler: Handler = Box::new(move |call, _| {
            Box::pin(async move { handler(call).await.map(Reply::into_response) })
        });
        Endpoint::new(method, path, permission, R::describe, handler)
    }

    fn with_body<B, R, F>(
        method: Method,
        path: &'static str,
        permission: Permission,
        handler: fn(Call, B) -> F,
    ) -> Self
    where
        B: RequestBody,
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        let handler: Handler = Box::new(move |call, bytes| {
            Box::pin(async move {
                let body = B::read(bytes, call.endpoint.error_title)?;
                handler(call, body).await.map(Reply::into_response)
            })
        });
        let request: Description = B::describe_request;
        Endpoint {
            request: Some(request),
            error_title: title::PROCESS,
            ..Endpoint::new(method, path, permission, R::describe, handler)
        }
    }

    /// A GET whose answer is computed from the world, at the request's read level and after the
    /// change that it waits for.
    pub(crate) fn view<R: Reply>(
        path: &'static str,
        permission: Permission,
        watches: Watches,
        handler: fn(&Call, &World) -> Result<R, ApiError>,
    ) -> Self {
        let view = move |call: &Call, world: &World| handler(call, world).map(Reply::into_response);
        let handler = Endpoint::view_handler(Arc::new(view));
        Endpoint {
            watches,
            ..Endpoint::new(Method::GET, path, permission, R::describe, handler)
        }
    }

    /// Runs `view` at once or in a queue, depending on its cost. This is compiled once for all
    /// types of reply.
    fn view_handler(view: Arc<ViewFn>) -> Handler {
        Box::new(move |call, _| {
            let view = view.clone();
            Box::pin(async move {
                // A list that is searched, sorted or filtered by roles reads the content of every
                // resource.
                let is_filtered = matches!(call.endpoint.permission, Permission::List)
                    && (call
                        .query
                        .get("search")
                        .or(call.query.get("sort"))
                        .is_some()
                        || !call
                            .caller
                            .reads_all(call.target.kind, call.target.one_mesh()));
                let cost = if is_filtered {
                    Cost::Large
                } else {
                    call.endpoint.runs
                };
                let caller = call.caller.holder();
                let work = move || {
                    let world = call.world();
                    let of_zones =
                        (cost == Cost::Budgeted).then(|| with_synced_labels(&call, &world));
                    view(&call, of_zones.flatten().as_ref().unwrap_or(&world))
                };
                match cost {
                    Cost::Small => work(),
                    Cost::Large => LARGE_VIEWS.run(caller, work).await?,
                    Cost::Budgeted => crate::base::inspection_budget::run(caller, work).await,
                }
            })
        })
    }

    /// Any other GET.
    pub(crate) fn get<R, F>(
        path: &'static str,
        permission: Permission,
        handler: fn(Call) -> F,
    ) -> Self
    where
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        Endpoint::without_body(Method::GET, path, permission, handler)
    }

    pub(crate) fn delete<R, F>(
        path: &'static str,
        permission: Permission,
        handler: fn(Call) -> F,
    ) -> Self
    where
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        Endpoint::without_body(Method::DELETE, path, permission, handler)
    }

    pub(crate) fn post<B, R, F>(
        path: &'static str,
        permission: Permission,
        handler: fn(Call, B) -> F,
    ) -> Self
    where
        B: RequestBody,
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        Endpoint::with_body(Method::POST, path, permission, handler)
    }

    pub(crate) fn put<B, R, F>(
        path: &'static str,
        permission: Permission,
        handler: fn(Call, B) -> F,
    ) -> Self
    where
        B: RequestBody,
        R: Reply,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        Endpoint::with_body(Method::PUT, path, permission, handler)
    }

    /// Sets the operation id and the description. Every endpoint has this or [`Endpoint::hidden`].
    pub(crate) fn doc(self, id: &'static str, description: &'static str) -> Self {
        Endpoint {
            id,
            description,
            ..self
        }
    }
    /// Leaves the endpoint out of the OpenAPI document. This is for paths that only give Kuma's
    /// error.
    pub(crate) fn hidden(self, reason: &'static str) -> Self {
        self.doc("", reason)
    }
    /// Describes the response of a handler that builds plain JSON.
    pub(crate) fn answering<D: Describe>(self) -> Self {
        Endpoint {
            response: D::describe,
            ..self
        }
    }
    /// Restricts `{kind}`.
    pub(crate) fn kinds(self, serves: fn(Kind) -> bool) -> Self {
        Endpoint { serves, ..self }
    }
    /// Sets the kind of a path that does not name it in the usual way.
    pub(crate) fn kind(self, kind: Kind) -> Self {
        Endpoint {
            fixed_kind: Some(kind),
            ..self
        }
    }
    /// Adds parameters of the query.
    pub(crate) fn query(mut self, params: &[Param]) -> Self {
        self.params.extend_from_slice(params);
        self
    }
    /// Adds request headers.
    pub(crate) fn headers(mut self, params: &[Param]) -> Self {
        self.header_params.extend_from_slice(params);
        self
    }
    /// Makes a GET wait for changes. Its handler gets the resulting world from [`Call::world`].
    pub(crate) fn watching(self, watches: Watches) -> Self {
        Endpoint { watches, ..self }
    }
    pub(crate) fn title(self, error_title: &'static str) -> Self {
        Endpoint {
            error_title,
            ..self
        }
    }
    /// Sets the limit of the request body in bytes.
    pub(crate) fn body_limit(self, max_body: usize) -> Self {
        Endpoint { max_body, ..self }
    }
    /// As [`Endpoint::resources_at`] for the resources of a batch. Its handler must keep them as
    /// text, because the body may be a whole folder.
    pub(crate) fn batch_at(self, depth: usize) -> Self {
        Endpoint {
            takes_batch: true,
            ..self.resources_at(depth).body_limit(MAX_BATCH_BYTES)
        }
    }
    /// Says in how many objects and lists the resources of the body are nested. Their limits are
    /// then checked before the body is decoded.
    pub(crate) fn resources_at(self, depth: usize) -> Self {
        Endpoint {
            resource_depth: Some(depth),
            ..self
        }
    }
    pub(crate) fn cost(self, runs: Cost) -> Self {
        Endpoint { runs, ..self }
    }
    /// Checks the query before a request waits, so that a mistake is reported at once.
    pub(crate) fn before_waiting(self, validate: fn(&Call) -> Result<(), ApiError>) -> Self {
        Endpoint { validate, ..self }
    }
    /// Says which answers a page from another site must not read. By default these are the ones
    /// about kinds for administrators.
    pub(crate) fn confidential(self, is_confidential: fn(&Target) -> bool) -> Self {
        Endpoint {
            is_confidential,
            ..self
        }
    }
    /// Sets the action that the audit log gives a request which is denied before its body says what
    /// it wants.
    pub(crate) fn denied_as(self, access: Access) -> Self {
        Endpoint {
            attempt: Some(access),
            ..self
        }
    }
    /// Serves the path only with these settings.
    pub(crate) fn only_if(self, is_enabled: fn(&ApiOptions) -> bool) -> Self {
        Endpoint { is_enabled, ..self }
    }
    /// Marks an endpoint that connects to an address from the request or from a resource. Generated
    /// requests must not be sent to it.
    pub(crate) fn dialing_out(self) -> Self {
        Endpoint {
            dials_out: true,
            ..self
        }
    }
    /// Marks an endpoint that a global answers from what zones have synced. Its answers name the
    /// zones whose state is stale.
    pub(crate) fn about_zones(self) -> Self {
        Endpoint {
            is_about_zones: true,
            ..self
        }
    }
    /// Marks a POST that changes nothing.
    pub(crate) fn reading_only(self) -> Self {
        Endpoint {
            only_reads: true,
            ..self
        }
    }
    /// Also serves the path outside of `apiServer.basePath`.
    pub(crate) fn also_at_root(self) -> Self {
        Endpoint {
            ignores_base_path: true,
            ..self
        }
    }

    /// The kinds that `{kind}` stands for. It is empty if the path has no `{kind}`.
    pub fn served_kinds(&self) -> Vec<Kind> {
        Kind::all()
            .filter(|kind| {
                self.path.contains("{kind}")
                    && !kind.descriptor().path.is_empty()
                    && (self.serves)(*kind)
            })
            .collect()
    }
}
