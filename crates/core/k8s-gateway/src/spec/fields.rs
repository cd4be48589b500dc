//! The fields of Gateway API that are translated. An object's status reports any other, such as one
//! of the experimental channel or of a newer release. `tests/schemas.rs` shows that each field here
//! has an effect.

use crate::Type;
use Field::{Nested, Plain};
use serde_json::Value;

/// A status names this many fields.
const MAX_REPORTED: usize = 16;

enum Field {
    Plain(&'static str),
    /// An object, or a list of objects, with these fields.
    Nested(&'static str, &'static [Field]),
}

const REFERENCE: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("namespace"),
    Plain("name"),
];
const LOCAL_REFERENCE: &[Field] = &[Plain("group"), Plain("kind"), Plain("name")];

const CLASS: &[Field] = &[
    Plain("controllerName"),
    Plain("description"),
    Nested("parametersRef", LOCAL_REFERENCE),
];

const EXPRESSION: &[Field] = &[Plain("key"), Plain("operator"), Plain("values")];
const SELECTOR: &[Field] = &[Plain("matchLabels"), Nested("matchExpressions", EXPRESSION)];
const NAMESPACES: &[Field] = &[Plain("from"), Nested("selector", SELECTOR)];
const GROUP_KIND: &[Field] = &[Plain("group"), Plain("kind")];
const ALLOWED_ROUTES: &[Field] = &[
    Nested("namespaces", NAMESPACES),
    Nested("kinds", GROUP_KIND),
];
const LISTENER_TLS: &[Field] = &[Plain("mode"), Nested("certificateRefs", REFERENCE)];
const LISTENER: &[Field] = &[
    Plain("name"),
    Plain("hostname"),
    Plain("port"),
    Plain("protocol"),
    Nested("tls", LISTENER_TLS),
    Nested("allowedRoutes", ALLOWED_ROUTES),
];
const LISTENER_SET: &[Field] = &[
    Nested("parentRef", REFERENCE),
    Nested("listeners", LISTENER),
];

const CLIENT_VALIDATION: &[Field] = &[Plain("mode"), Nested("caCertificateRefs", REFERENCE)];
const FRONTEND_TLS: &[Field] = &[Nested("validation", CLIENT_VALIDATION)];
const PORT_TLS: &[Field] = &[Plain("port"), Nested("tls", FRONTEND_TLS)];
const FRONTEND: &[Field] = &[Nested("default", FRONTEND_TLS), Nested("perPort", PORT_TLS)];
const BACKEND_TLS: &[Field] = &[Nested("clientCertificateRef", REFERENCE)];
const GATEWAY_TLS: &[Field] = &[Nested("frontend", FRONTEND), Nested("backend", BACKEND_TLS)];
const TYPED_VALUE: &[Field] = &[Plain("type"), Plain("value")];
const INFRASTRUCTURE: &[Field] = &[Plain("labels"), Plain("annotations")];
const ALLOWED_LISTENERS: &[Field] = &[Nested("namespaces", NAMESPACES)];
const GATEWAY: &[Field] = &[
    Plain("gatewayClassName"),
    Nested("listeners", LISTENER),
    Nested("addresses", TYPED_VALUE),
    Nested("infrastructure", INFRASTRUCTURE),
    Nested("tls", GATEWAY_TLS),
    Nested("allowedListeners", ALLOWED_LISTENERS),
];

const NAMED_MATCH: &[Field] = &[Plain("type"), Plain("name"), Plain("value")];
const GRPC_METHOD: &[Field] = &[Plain("type"), Plain("service"), Plain("method")];
const MATCH: &[Field] = &[
    Nested("path", TYPED_VALUE),
    Nested("method", GRPC_METHOD),
    Nested("headers", NAMED_MATCH),
    Nested("queryParams", NAMED_MATCH),
];
const HEADER: &[Field] = &[Plain("name"), Plain("value")];
const HEADER_MODIFIER: &[Field] = &[
    Plain("remove"),
    Nested("set", HEADER),
    Nested("add", HEADER),
];
const PATH_MODIFIER: &[Field] = &[
    Plain("type"),
    Plain("replaceFullPath"),
    Plain("replacePrefixMatch"),
];
const REWRITE: &[Field] = &[Plain("hostname"), Nested("path", PATH_MODIFIER)];
const REDIRECT: &[Field] = &[
    Plain("scheme"),
    Plain("hostname"),
    Plain("port"),
    Plain("statusCode"),
    Nested("path", PATH_MODIFIER),
];
const MIRROR_BACKEND: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("namespace"),
    Plain("name"),
    Plain("port"),
];
const FRACTION: &[Field] = &[Plain("numerator"), Plain("denominator")];
const MIRROR: &[Field] = &[
    Plain("percent"),
    Nested("backendRef", MIRROR_BACKEND),
    Nested("fraction", FRACTION),
];
const CORS: &[Field] = &[
    Plain("allowOrigins"),
    Plain("allowCredentials"),
    Plain("allowMethods"),
    Plain("allowHeaders"),
    Plain("exposeHeaders"),
    Plain("maxAge"),
];
const FILTER: &[Field] = &[
    Plain("type"),
    Nested("requestHeaderModifier", HEADER_MODIFIER),
    Nested("responseHeaderModifier", HEADER_MODIFIER),
    Nested("urlRewrite", REWRITE),
    Nested("requestRedirect", REDIRECT),
    Nested("requestMirror", MIRROR),
    Nested("cors", CORS),
];
const BACKEND: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("namespace"),
    Plain("name"),
    Plain("port"),
    Plain("weight"),
    Nested("filters", FILTER),
];
const TIMEOUTS: &[Field] = &[Plain("request"), Plain("backendRequest")];
const RETRY: &[Field] = &[Plain("codes"), Plain("attempts"), Plain("backoff")];
const RULE: &[Field] = &[
    Plain("name"),
    Nested("matches", MATCH),
    Nested("filters", FILTER),
    Nested("backendRefs", BACKEND),
    Nested("timeouts", TIMEOUTS),
    Nested("retry", RETRY),
];
const PARENT: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("namespace"),
    Plain("name"),
    Plain("sectionName"),
    Plain("port"),
];
const ROUTE: &[Field] = &[
    Plain("hostnames"),
    Nested("parentRefs", PARENT),
    Nested("rules", RULE),
];

const STREAM_BACKEND: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("namespace"),
    Plain("name"),
    Plain("port"),
    Plain("weight"),
];
const STREAM_RULE: &[Field] = &[Plain("name"), Nested("backendRefs", STREAM_BACKEND)];
const STREAM_ROUTE: &[Field] = &[
    Plain("hostnames"),
    Nested("parentRefs", PARENT),
    Nested("rules", STREAM_RULE),
];

const TARGET: &[Field] = &[
    Plain("group"),
    Plain("kind"),
    Plain("name"),
    Plain("sectionName"),
];
const ALT_NAME: &[Field] = &[Plain("type"), Plain("hostname"), Plain("uri")];
const SERVER_VALIDATION: &[Field] = &[
    Plain("hostname"),
    Plain("wellKnownCACertificates"),
    Nested("caCertificateRefs", LOCAL_REFERENCE),
    Nested("subjectAltNames", ALT_NAME),
];
const POLICY: &[Field] = &[
    Nested("targetRefs", TARGET),
    Nested("validation", SERVER_VALIDATION),
];

const GRANT_FROM: &[Field] = &[Plain("group"), Plain("kind"), Plain("namespace")];
const GRANT: &[Field] = &[Nested("from", GRANT_FROM), Nested("to", LOCAL_REFERENCE)];

fn collect(known: &[Field], path: &str, value: &Value, found: &mut Vec<String>) {
    for (i, item) in value.as_array().into_iter().flatten().enumerate() {
        collect(known, &format!("{path}[{i}]"), item, found);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        match known
            .iter()
            .find(|(Plain(own) | Nested(own, _))| own == name)
        {
            Some(Nested(_, fields)) => collect(fields, &format!("{path}.{name}"), value, found),
            None if found.len() < MAX_REPORTED => found.push(format!("{path}.{name}")),
            Some(Plain(_)) | None => {}
        }
    }
}

/// Returns the paths of the fields of a spec that are not translated.
pub(crate) fn unsupported(of: Type, spec: &Value) -> Vec<String> {
    let known = match of {
        Type::GatewayClass => CLASS,
        Type::Gateway => GATEWAY,
        Type::ListenerSet => LISTENER_SET,
        Type::HttpRoute | Type::GrpcRoute => ROUTE,
        Type::TlsRoute | Type::TcpRoute | Type::UdpRoute => STREAM_ROUTE,
        Type::BackendTlsPolicy => POLICY,
        Type::ReferenceGrant => GRANT,
        _ => return Vec::new(),
    };
    let mut found = Vec::new();
    collect(known, "spec", spec, &mut found);
    found
}
