//! One destination of entries, and what they look like.

use crate::{
    policies::reporter::{self, Reporter},
    wire::{encode::pack, proto::inline_text},
};
use envoy_types::pb::{
    envoy::{
        config::{
            accesslog::v3::{AccessLog, access_log},
            core::v3::{SubstitutionFormatString, substitution_format_string::Format as Form},
        },
        extensions::access_loggers::{
            file::v3::{FileAccessLog, file_access_log},
            open_telemetry::v3::OpenTelemetryAccessLogConfig,
        },
    },
    google::protobuf::{Any, Struct, Value as ProtoValue, value},
    opentelemetry::proto::common::v1::{AnyValue, ArrayValue, KeyValue, KeyValueList, any_value},
};
use ikada_message::message;
use ikada_model::{
    envoy_rules::format,
    kinds::mesh_access_log::{Backend, BackendType, Format, FormatType, OpenTelemetry},
    url::join_host_port,
};
use ikada_policy::budget;
use serde_json::Value;
use std::borrow::Cow;

const NETWORK: &str = "[%START_TIME%] %RESPONSE_FLAGS% %KUMA_MESH% \
                       %KUMA_SOURCE_ADDRESS_WITHOUT_PORT%(%KUMA_SOURCE_SERVICE%)->%UPSTREAM_HOST%\
                       (%KUMA_DESTINATION_SERVICE%) took %DURATION%ms, sent %BYTES_SENT% bytes, \
                       received: %BYTES_RECEIVED% bytes";
const HTTP: &str = "[%START_TIME%] %KUMA_MESH% \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" \
     %RESPONSE_CODE% %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% \
     %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \
     \"%REQ(X-B3-TRACEID?X-DATADOG-TRACEID)%\" \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \
     \"%KUMA_SOURCE_SERVICE%\" \"%KUMA_DESTINATION_SERVICE%\" \
     \"%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%\" \"%UPSTREAM_HOST%\"";

/// The traffic that entries are about.
pub(super) struct Traffic<'a> {
    pub(super) reporter: &'a Reporter,
    pub(super) source: &'a str,
    pub(super) destination: &'a str,
    pub(super) direction: &'static str,
    /// It consists of requests.
    pub(super) http: bool,
}

impl Traffic<'_> {
    /// A text with Kuma's placeholders filled in; Envoy fills in the others.
    fn fill(&self, text: &str) -> String {
        let r = self.reporter;
        let address = join_host_port(&r.address, 0);
        let values = [
            ("%KUMA_SOURCE_ADDRESS%", address.as_str()),
            ("%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%", &r.address),
            ("%KUMA_SOURCE_SERVICE%", self.source),
            ("%KUMA_DESTINATION_SERVICE%", self.destination),
            ("%KUMA_MESH%", &r.mesh),
            ("%KUMA_ZONE%", &r.zone),
            ("%KUMA_WORKLOAD%", &r.workload),
            ("%KUMA_TRAFFIC_DIRECTION%", self.direction),
        ];

        let mut filled = Cow::Borrowed(text);
        for (name, value) in values {
            let between: Vec<&str> = filled.split(name).collect();
            if between.len() > 1 {
                budget::bytes((between.len() - 1).saturating_mul(value.len()));
                // A value is no place for further placeholders.
                filled = between.join(value.replace('%', "%%").as_str()).into();
            }
        }

        budget::bytes(2 * filled.len());
        format::escape(&filled).into_owned()
    }

    fn default_text(&self) -> &'static str {
        if self.http { HTTP } else { NETWORK }
    }

    /// A line, or an object.
    fn message(&self, format: Option<&Format>) -> ProtoValue {
        match format {
            Some(Format {
                format_type: FormatType::Json,
                json: Some(pairs),
                ..
            }) => object(
                pairs
                    .iter()
                    .map(|p| (p.key.clone(), string(self.fill(&p.value)))),
            ),
            given => string(
                self.fill(
                    given
                        .and_then(|f| f.plain.as_deref())
                        .unwrap_or(self.default_text()),
                ) + "\n",
            ),
        }
    }
}

fn string(text: String) -> ProtoValue {
    message!(ProtoValue {
        kind: Some(value::Kind::StringValue(text)),
    })
}

fn object(fields: impl IntoIterator<Item = (String, ProtoValue)>) -> ProtoValue {
    message!(ProtoValue {
        kind: Some(value::Kind::StructValue(message!(Struct {
            fields: fields.into_iter().collect(),
        }))),
    })
}

fn logger(name: &str, config: Any) -> AccessLog {
    message!(AccessLog {
        name: name.to_owned(),
        filter: None,
        config_type: Some(access_log::ConfigType::TypedConfig(config)),
    })
}

fn file(path: &str, message: ProtoValue, format: Option<&Format>) -> AccessLog {
    let form = match message.kind {
        Some(value::Kind::StructValue(fields)) => Form::JsonFormat(fields),
        Some(value::Kind::StringValue(text)) => Form::TextFormatSource(inline_text(text)),
        _ => Form::JsonFormat(Struct::default()),
    };
    let omit_empty_values = format.and_then(|f| f.omit_empty_values).unwrap_or(false);
    let format = message!(SubstitutionFormatString {
        omit_empty_values,
        format: Some(form),
    });
    let config = message!(FileAccessLog {
        path: path.to_owned(),
        access_log_format: Some(file_access_log::AccessLogFormat::LogFormat(format)),
    });
    logger("envoy.access_loggers.file", pack(&config))
}

/// Sends entries about this traffic to a backend. `None`: there is no such collector.
pub(super) fn entry(backend: &Backend, traffic: &Traffic<'_>) -> Option<AccessLog> {
    match backend.backend_type {
        BackendType::File => {
            let given = backend.file.as_ref()?;
            Some(file(
                &given.path,
                traffic.message(given.format.as_ref()),
                given.format.as_ref(),
            ))
        }
        BackendType::Tcp => {
            let given = backend.tcp.as_ref()?;
            let format = given.format.as_ref();
            let addressed = [
                (
                    "address".to_owned(),
                    string(given.address.replace('%', "%%")),
                ),
                ("message".to_owned(), traffic.message(format)),
            ];
            Some(file(&traffic.reporter.socket, object(addressed), format))
        }
        BackendType::OpenTelemetry => open_telemetry(backend.open_telemetry.as_ref()?, traffic),
    }
}

/// The same as plain text. For a TCP backend, the sidecar takes what stands before the first
/// semicolon for the address.
pub(super) fn line(backend: &Backend, traffic: &Traffic<'_>) -> Option<AccessLog> {
    let Some(given) = &backend.tcp else {
        return entry(backend, traffic);
    };
    let text = traffic.fill(
        given
            .format
            .as_ref()
            .and_then(|format| format.plain.as_deref())
            .unwrap_or(traffic.default_text()),
    );
    Some(file(
        &traffic.reporter.socket,
        string(format!("{};{text}\n", given.address.replace('%', "%%"))),
        None,
    ))
}

fn any(value: any_value::Value) -> AnyValue {
    message!(AnyValue { value: Some(value) })
}

fn attribute(key: &str, value: String) -> KeyValue {
    message!(KeyValue {
        key: key.to_owned(),
        value: Some(any(any_value::Value::StringValue(value))),
    })
}

fn open_telemetry(given: &OpenTelemetry, traffic: &Traffic<'_>) -> Option<AccessLog> {
    let r = traffic.reporter;
    let (cluster, target) = r.collectors.get(&reporter::key(&given.collector))?;
    let (grpc_service, http_service) = target.otlp(cluster, "logs");
    let text = |text: &str| any(any_value::Value::StringValue(traffic.fill(text)));
    let body = match &given.body {
        None | Some(Value::Null) => text(traffic.default_text()),
        Some(Value::String(plain)) => text(plain),
        Some(body) => any_value_of(body, traffic).unwrap_or_else(|| text(&body.to_string())),
    };
    let attributes: Vec<KeyValue> = given
        .attributes
        .iter()
        .flatten()
        .map(|a| attribute(&traffic.fill(&a.key), traffic.fill(&a.value)))
        .collect();
    let of_proxy = [
        ("kuma.mesh", &r.mesh),
        ("kuma.zone", &r.zone),
        ("kuma.workload", &r.workload),
    ];
    let resource = of_proxy
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| attribute(key, value.clone()))
        .collect();
    let config = message!(OpenTelemetryAccessLogConfig {
        log_name: "MeshAccessLog".to_owned(),
        grpc_service,
        http_service,
        body: Some(body),
        attributes: Some(message!(KeyValueList { values: attributes })),
        resource_attributes: Some(message!(KeyValueList { values: resource })),
    });
    Some(logger("envoy.access_loggers.open_telemetry", pack(&config)))
}

/// An `AnyValue` from its protobuf JSON, filled in.
fn any_value_of(json: &Value, traffic: &Traffic<'_>) -> Option<AnyValue> {
    let (name, value) = json.as_object().filter(|o| o.len() == 1)?.iter().next()?;
    let integer = |v: &Value| v.as_i64().or_else(|| v.as_str()?.parse().ok());
    Some(any(match name.as_str() {
        "stringValue" => any_value::Value::StringValue(traffic.fill(value.as_str()?)),
        "boolValue" => any_value::Value::BoolValue(value.as_bool()?),
        "intValue" => any_value::Value::IntValue(integer(value)?),
        "doubleValue" => any_value::Value::DoubleValue(value.as_f64()?),
        "arrayValue" => {
            let values = value
                .get("values")?
                .as_array()?
                .iter()
                .map(|v| any_value_of(v, traffic))
                .collect::<Option<_>>()?;
            any_value::Value::ArrayValue(message!(ArrayValue { values }))
        }
        "kvlistValue" => {
            let pair = |v: &Value| {
                let value = any_value_of(v.get("value")?, traffic)?;
                Some(message!(KeyValue {
                    key: traffic.fill(v.get("key")?.as_str()?),
                    value: Some(value),
                }))
            };
            any_value::Value::KvlistValue(message!(KeyValueList {
                values: value
                    .get("values")?
                    .as_array()?
                    .iter()
                    .map(pair)
                    .collect::<Option<_>>()?,
            }))
        }
        _ => return None,
    }))
}
