//! Describes invalid values, in Kuma's words where Kuma has the same check.

/// An annotation or a label has an invalid value.
#[derive(Debug, thiserror::Error)]
pub enum AnnotationError {
    #[error("annotation {key:?} has wrong value {value:?}")]
    Boolean { key: String, value: String },
    #[error("failed to parse annotation {key:?}: strconv.ParseUint: parsing {value:?}: {reason}")]
    Number {
        key: String,
        value: String,
        reason: &'static str,
    },
    #[error("failed to parse annotation {key:?}: {value:?} is no number")]
    Port { key: String, value: String },
    #[error("failed to parse annotation {key:?}: {reason}")]
    Duration { key: String, reason: String },
    #[error("annotation {key:?} must not be negative")]
    NegativeDuration { key: String },
    #[error(
        "invalid format. Map in {key:?} has to be provided in the following format: \
         key1=value1;key2=value2"
    )]
    Map { key: String },
    #[error("cannot parse, {key} has invalid format")]
    Yaml { key: String },
    #[error("the annotation {key} is not a JSON object of strings: {error}")]
    Tags {
        key: String,
        error: serde_json::Error,
    },
    #[error("annotation {key:?}: {error}")]
    Value { key: String, error: ValueError },
    #[error("invalid ip family mode '{0}'")]
    IpFamilyMode(String),
    #[error("port needs to be specified for metrics scraping")]
    NoMetricsPort,
}

/// A value that an annotation or a setting can have is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error("{0:?} is not a quantity such as 500m or 256Mi")]
    Quantity(String),
    #[error("{0:?} is not a port")]
    Port(String),
    #[error("{0:?} is not an address or a network")]
    Network(String),
    #[error("{0:?} is neither dualstack nor ipv4")]
    IpFamilyMode(String),
}
