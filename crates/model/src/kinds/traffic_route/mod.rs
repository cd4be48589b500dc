//! TrafficRoute: where requests for a service go.

mod rules;

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field, one_of},
};

const TAGS: Type = Type::Map(&Type::String);

static SPLIT: Message =
    Message { name: "kuma.mesh.v1alpha1.TrafficRoute.Split", fields: &[field(1, "weight", Type::U32Value), field(2, "destination", TAGS)] };
static STRING_MATCHER: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Match.StringMatcher",
    fields: &[
        one_of("matcherType", 1, "prefix", Type::String),
        one_of("matcherType", 2, "exact", Type::String),
        one_of("matcherType", 3, "regex", Type::String),
    ],
};
static REGEX_REPLACE: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.RegexReplace",
    fields: &[field(1, "pattern", Type::String), field(2, "substitution", Type::String)],
};
static HEADERS: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers",
    fields: &[
        field(
            1,
            "add",
            Type::List(&Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers.Add",
                fields: &[field(1, "name", Type::String), field(2, "value", Type::String), field(3, "append", Type::Bool)],
            })),
        ),
        field(
            2,
            "remove",
            Type::List(&Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers.Remove",
                fields: &[field(1, "name", Type::String)],
            })),
        ),
    ],
};
static MODIFY: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify",
    fields: &[
        field(
            1,
            "path",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Path",
                fields: &[one_of("type", 1, "rewritePrefix", Type::String), one_of("type", 2, "regex", Type::Message(&REGEX_REPLACE))],
            }),
        ),
        field(
            2,
            "host",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Host",
                fields: &[one_of("type", 1, "value", Type::String), one_of("type", 2, "fromPath", Type::Message(&REGEX_REPLACE))],
            }),
        ),
        field(3, "requestHeaders", Type::Message(&HEADERS)),
        field(4, "responseHeaders", Type::Message(&HEADERS)),
    ],
};
static HTTP: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Http",
    fields: &[
        field(
            1,
            "match",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.Http.Match",
                fields: &[
                    field(1, "method", Type::Message(&STRING_MATCHER)),
                    field(2, "path", Type::Message(&STRING_MATCHER)),
                    field(3, "headers", Type::Map(&Type::Message(&STRING_MATCHER))),
                ],
            }),
        ),
        field(2, "modify", Type::Message(&MODIFY)),
        field(3, "split", Type::List(&Type::Message(&SPLIT))),
        field(4, "destination", TAGS),
    ],
};
static LOAD_BALANCER: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer",
    fields: &[
        one_of("lb_type", 1, "roundRobin", Type::Message(&Message { name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.RoundRobin", fields: &[] })),
        one_of(
            "lb_type",
            2,
            "leastRequest",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.LeastRequest",
                fields: &[field(1, "choiceCount", Type::U32)],
            }),
        ),
        one_of(
            "lb_type",
            3,
            "ringHash",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.RingHash",
                fields: &[field(1, "hashFunction", Type::String), field(2, "minRingSize", Type::U64), field(3, "maxRingSize", Type::U64)],
            }),
        ),
        one_of("lb_type", 4, "random", Type::Message(&Message { name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.Random", fields: &[] })),
        one_of("lb_type", 5, "maglev", Type::Message(&Message { name: "kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.Maglev", fields: &[] })),
    ],
};
static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.TrafficRoute.Conf",
    fields: &[
        field(1, "split", Type::List(&Type::Message(&SPLIT))),
        field(2, "loadBalancer", Type::Message(&LOAD_BALANCER)),
        field(3, "destination", TAGS),
        field(4, "http", Type::List(&Type::Message(&HTTP))),
    ],
};
static TRAFFIC_ROUTE: Message = Message { name: "kuma.mesh.v1alpha1.TrafficRoute", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec { validate: rules::validate, inert: Some(NO_EFFECT), ..KindSpec::flat(Kind::TrafficRoute, &TRAFFIC_ROUTE) };
