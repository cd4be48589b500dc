//! Rules of MeshAccessLog beyond its schema, and its warnings.

use super::{Backend, BackendType, Conf, Format, FormatType, OpenTelemetry};
use crate::{
    go_json,
    meta::ValidateContext,
    policy::{
        common::{self, FROM_DEPRECATED, PolicySpec},
        matches,
        otel::ENDPOINT_DEPRECATED,
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    url,
    violation::{Path, Violations},
};
use serde_json::Value;

const TOP: TopLevel<'_> = TopLevel {
    always: &[
        K::Mesh,
        K::MeshSubset,
        K::MeshGateway,
        K::MeshService,
        K::MeshServiceSubset,
        K::Dataplane,
    ],
    system: &[],
    gateway_tags: true,
};

const UNDEFINED: &str = "must be defined";

/// The validator of the kind.
pub(super) fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    common::to_from_rules(spec.to().len(), spec.from().len(), spec.rules().len(), out);
    let to: &[K] = if spec
        .target_ref
        .as_ref()
        .is_some_and(|r| r.kind == K::MeshGateway)
    {
        &[K::Mesh]
    } else {
        &[
            K::Mesh,
            K::MeshService,
            K::MeshExternalService,
            K::MeshMultiZoneService,
            K::MeshHTTPRoute,
        ]
    };
    let root = Path::of("spec");
    for (name, items, kinds) in [("to", spec.to(), to), ("from", spec.from(), &[K::Mesh])] {
        for (i, item) in items.iter().enumerate() {
            let at = root.field(name).index(i);
            target_ref::validate(
                &item.target_ref,
                &at.field("targetRef"),
                &Allowed::only(kinds),
                out,
            );
            validate_conf(&item.default, &at.field("default"), out);
        }
    }
    for (i, rule) in spec.rules().iter().enumerate() {
        let at = root.field("rules").index(i);
        for (j, m) in rule.matches.iter().flatten().enumerate() {
            matches::validate(m, &at.field("matches").index(j), out);
        }
        validate_conf(&rule.default, &at.field("default"), out);
    }
}

fn validate_conf(conf: &Conf, at: &Path, out: &mut Violations) {
    let at = at.field("backends");
    let Some(backends) = &conf.backends else {
        return out.add(&at, UNDEFINED);
    };
    for (i, backend) in backends.iter().enumerate() {
        validate_backend(backend, &at.index(i), out);
    }
}

fn validate_backend(backend: &Backend, at: &Path, out: &mut Violations) {
    match backend.backend_type {
        BackendType::File => {
            let at = at.field("file");
            let Some(file) = &backend.file else {
                return out.add(&at, UNDEFINED);
            };
            validate_format(file.format.as_ref(), &at.field("format"), out);
            if !common::is_file_path(&file.path) {
                out.add(at.field("path"), "file backend requires a valid path");
            }
        }
        BackendType::Tcp => {
            let at = at.field("tcp");
            let Some(tcp) = &backend.tcp else {
                return out.add(&at, UNDEFINED);
            };
            validate_format(tcp.format.as_ref(), &at.field("format"), out);
            if !url::is_collector(&tcp.address) {
                out.add(at.field("address"), "tcp backend requires valid address");
            }
        }
        BackendType::OpenTelemetry => {
            let at = at.field("openTelemetry");
            let Some(open_telemetry) = &backend.open_telemetry else {
                return out.add(&at, UNDEFINED);
            };
            validate_open_telemetry(open_telemetry, &at, out);
        }
    }
}

fn validate_open_telemetry(open_telemetry: &OpenTelemetry, at: &Path, out: &mut Violations) {
    open_telemetry.collector.validate(at, out);
    for (i, attribute) in open_telemetry.attributes.iter().flatten().enumerate() {
        if let Err(error) = attribute_name(&attribute.key) {
            out.add(at.field("attributes").index(i).field("key"), error);
        }
    }
}

/// Whether a text can be the name of an attribute: `service.version`, `process.command_args`.
fn attribute_name(name: &str) -> Result<(), &'static str> {
    if name.contains('%') {
        return Err(
            "must be a static OpenTelemetry attribute name; placeholders are only supported in \
             values",
        );
    }
    if name.starts_with("otel.") {
        return Err("must not use the reserved OpenTelemetry prefix 'otel.'");
    }
    let is_word = |word: &str| {
        !word.is_empty()
            && word
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    if name.starts_with(|c: char| c.is_ascii_lowercase()) && name.split(['.', '_']).all(is_word) {
        return Ok(());
    }
    Err(
        "must start with a lowercase letter, use only lowercase letters, digits, '.' or '_', \
         avoid consecutive delimiters, and end with a letter or digit",
    )
}

fn validate_format(format: Option<&Format>, at: &Path, out: &mut Violations) {
    let Some(format) = format else { return };
    let (at, empty) = match format.format_type {
        FormatType::Plain => (
            at.field("plain"),
            format.plain.as_ref().map(String::is_empty),
        ),
        FormatType::Json => (at.field("json"), format.json.as_ref().map(Vec::is_empty)),
    };
    match empty {
        None => out.add(&at, UNDEFINED),
        Some(true) => out.add(&at, "must not be empty"),
        Some(false) => {}
    }
    for (i, pair) in format
        .json
        .iter()
        .flatten()
        .enumerate()
        .filter(|_| format.format_type == FormatType::Json)
    {
        let at = at.index(i);
        for (name, text) in [("key", &pair.key), ("value", &pair.value)] {
            if text.is_empty() {
                out.add(at.field(name), format!("{name} cannot be empty"));
            }
        }
        // They are put between quotes as they are, so they have to be escaped.
        if go_json::syntax_error(format!("{{\"{}\": \"{}\"}}", pair.key, pair.value).as_bytes())
            .is_some()
        {
            out.add(&at, "is not a valid JSON object");
        }
    }
}

/// The warnings of the kind.
pub(super) fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let confs = spec
        .to()
        .iter()
        .chain(spec.from())
        .map(|i| &i.default)
        .chain(spec.rules().iter().map(|r| &r.default));
    let mut collectors = confs
        .flat_map(|c| c.backends.iter().flatten())
        .filter_map(|b| Some(&b.open_telemetry.as_ref()?.collector));
    let from = (!spec.from().is_empty()).then(|| FROM_DEPRECATED.to_owned());
    let endpoint = collectors
        .any(|c| c.endpoint().is_some())
        .then(|| ENDPOINT_DEPRECATED.to_owned());
    from.into_iter()
        .chain(endpoint)
        .chain(target_ref::top_level_warning(spec.target_ref.as_ref()))
        .collect()
}
