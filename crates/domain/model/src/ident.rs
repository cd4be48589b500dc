//! Identifiers of resources.

use crate::{
    kind::Kind,
    kri,
    labels::{self, Labels},
    meta::ValidateContext,
    violation::{Path, Violations},
};

/// Longest name and mesh, in bytes.
pub const MAX_LEN: usize = 253;
/// Longest name of a Mesh that is created, and of MeshService and MeshExternalService, in bytes.
pub const MAX_LABEL_LEN: usize = 63;

const EMPTY: &str = "cannot be empty";
const TOO_LONG: &str = "value length must less or equal 253";
const NAME_CHARS: &str = "invalid characters. A lowercase RFC 1123 subdomain must consist of \
                          lower case alphanumeric characters, '-' or '.', and must start and end \
                          with an alphanumeric character";
const MESH_CHARS: &str = "invalid characters. Valid characters are numbers, lowercase latin \
                          letters and '-', '_', '.' symbols.";
const DNS1035_CHARS: &str = "a DNS-1035 label must consist of lower case alphanumeric characters \
                             or '-', start with an alphabetic character, and end with an \
                             alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used \
                             for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const DNS1123_LABEL_CHARS: &str = "a lowercase RFC 1123 label must consist of lower case \
                                   alphanumeric characters or '-', and must start and end with an \
                                   alphanumeric character (e.g. 'my-name',  or '123-abc', regex \
                                   used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";

/// First rule that `name` breaks, as a message. `None` = a valid resource name.
pub fn name_error(name: &str) -> Option<&'static str> {
    if name.is_empty() {
        Some(EMPTY)
    } else if name.len() > MAX_LEN {
        Some(TOO_LONG)
    } else if !is_rfc1123_subdomain(name) {
        Some(NAME_CHARS)
    } else {
        None
    }
}

/// First rule that `mesh` breaks, as a message. Looser than a name: old meshes may contain `_`.
pub fn mesh_error(mesh: &str) -> Option<&'static str> {
    if mesh.is_empty() {
        Some(EMPTY)
    } else if mesh.len() > MAX_LEN {
        Some(TOO_LONG)
    } else if !mesh
        .bytes()
        .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase() || matches!(b, b'-' | b'_' | b'.'))
    {
        Some(MESH_CHARS)
    } else {
        None
    }
}

/// Why `zone` cannot name a zone. The zone's configuration and the global both use this rule. It
/// accepts the names that Kuma 2.14 accepts, except those with capitals, which break Kuma's own
/// sync.
pub fn zone_error(zone: &str) -> Option<&'static str> {
    let is_valid =
        zone.len() <= MAX_LABEL_LEN && mesh_error(zone).is_none() && !zone.starts_with(['-', '.']);
    (!is_valid).then_some("must be a lower-case DNS name of at most 63 characters")
}

/// Validates the field `name`.
pub fn validate_name(name: &str, out: &mut Violations) {
    if let Some(message) = name_error(name) {
        out.add("name", message);
    }
}

/// Validates the field `mesh`.
pub fn validate_mesh(mesh: &str, out: &mut Violations) {
    if let Some(message) = mesh_error(mesh) {
        out.add("mesh", message);
    }
}

/// Name and, for mesh-scoped kinds, mesh.
pub fn validate(kind: Kind, mesh: &str, name: &str, out: &mut Violations) {
    // A zone that may connect must also be editable, or it could not be disabled.
    if kind != Kind::Zone || zone_error(name).is_some() {
        validate_name(name, out);
    }
    if kind.is_mesh_scoped() {
        validate_mesh(mesh, out);
    }
}

/// Length of the name of a Mesh; applies at creation only.
pub fn validate_new_mesh_name(name: &str, out: &mut Violations) {
    if name.len() > MAX_LABEL_LEN {
        out.add("name", "cannot be longer than 63 characters");
    }
}

/// Identifier rule on a reference inside a spec, e.g. a backend's name.
pub fn validate_reference(path: &Path, name: &str, out: &mut Violations) {
    if let Some(message) = name_error(name) {
        out.add(path, message);
    }
}

/// Dot-separated labels of `[a-z0-9]([-a-z0-9]*[a-z0-9])?`. Says nothing about length.
pub fn is_rfc1123_subdomain(text: &str) -> bool {
    text.split('.').all(|label| {
        let alnum = |b: &u8| b.is_ascii_digit() || b.is_ascii_lowercase();
        let bytes = label.as_bytes();
        bytes.first().is_some_and(alnum)
            && bytes.last().is_some_and(alnum)
            && bytes.iter().all(|b| alnum(b) || *b == b'-')
    })
}

/// Kubernetes' messages when `text` is no DNS-1035 label; empty when it is one.
pub fn dns1035_errors(text: &str) -> Vec<&'static str> {
    let mut errors = Vec::new();
    if text.len() > 63 {
        errors.push("must be no more than 63 characters");
    }
    let bytes = text.as_bytes();
    let alnum = |b: &u8| b.is_ascii_digit() || b.is_ascii_lowercase();
    if !(bytes.first().is_some_and(u8::is_ascii_lowercase)
        && bytes.last().is_some_and(alnum)
        && bytes.iter().all(|b| alnum(b) || *b == b'-'))
    {
        errors.push(DNS1035_CHARS);
    }
    errors
}

/// The deprecation warning for names that are no DNS-1035 label. It applies to Mesh, Zone and
/// destinations.
pub fn dns1035_warning(kind: Kind, display_name: &str) -> Option<String> {
    let errors = dns1035_errors(display_name);
    (!errors.is_empty()).then(|| {
        format!(
            "Invalid {kind} resource name: '{display_name}'. It does not conform to the DNS \
             format (RFC 1035). This is deprecated. Errors: {}",
            errors.join("; ")
        )
    })
}

/// Kubernetes' messages when `text` is no DNS-1123 label.
fn dns1123_label_errors(text: &str) -> Option<String> {
    let long = (text.len() > MAX_LABEL_LEN).then_some("must be no more than 63 characters");
    let characters = if is_rfc1123_subdomain(text) {
        text.contains('.').then_some("must not contain dots")
    } else {
        Some(DNS1123_LABEL_CHARS)
    };
    Some(
        long.into_iter()
            .chain(characters)
            .collect::<Vec<_>>()
            .join("; "),
    )
    .filter(|errors| !errors.is_empty())
}

/// The deprecation warnings for a service with these ports. Each port has an SNI, whose parts must
/// be DNS labels. There are none for a name that is not known yet.
pub fn service_warnings(
    kind: Kind,
    ctx: &ValidateContext<'_>,
    sections: impl Iterator<Item = String>,
) -> Vec<String> {
    let name = ctx.display_name();
    let none = Labels::new();
    if name.is_empty() {
        return Vec::new();
    }
    let given = ctx.labels.unwrap_or(&none);
    let label = |key: &str| given.get(key).map_or("", String::as_str);
    let namespace = if label(labels::ZONE).is_empty() {
        ""
    } else {
        label(labels::NAMESPACE)
    };
    let parts = [
        ("mesh", ctx.mesh),
        ("name", name),
        ("zone", label(labels::ZONE)),
        ("namespace", namespace),
    ];
    let of_parts: Vec<String> = parts
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .filter_map(|(part, text)| {
            Some(format!(
                "{part} \"{text}\" does not conform to RFC 1123: {}",
                dns1123_label_errors(text)?
            ))
        })
        .collect();
    let mut all: Vec<String> = dns1035_warning(kind, name).into_iter().collect();
    for section in sections {
        let length = kri::sni(kind, ctx.mesh, name, given, &section).len();
        let long = (length > MAX_LEN).then(|| {
            format!(
                "computed SNI is {length} characters which exceeds the DNS hostname limit \
                 ({MAX_LEN})"
            )
        });
        let errors = of_parts
            .iter()
            .cloned()
            .chain(dns1123_label_errors(&section))
            .chain(long);
        all.extend(errors.map(|error| {
            format!("Invalid {kind} SNI (port \"{section}\"): {error}. This is deprecated.")
        }));
    }
    all
}

/// Length of a display name, in characters.
pub fn validate_name_length(display_name: &str, max: usize, out: &mut Violations) {
    if display_name.chars().count() > max {
        out.add("name", format!("must not be longer than {max} characters"));
    }
}

/// Message of Kubernetes about texts that are no DNS-1123 subdomain.
pub const DNS1123_SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or \
     '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used \
     for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

/// Whether `s` is a DNS-1123 subdomain; errors are the messages of Kubernetes.
pub fn dns1123_subdomain(s: &str) -> Result<(), &'static str> {
    if s.len() > 253 {
        return Err("must be no more than 253 characters");
    }
    if is_rfc1123_subdomain(s) {
        Ok(())
    } else {
        Err(DNS1123_SUBDOMAIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for ok in ["a", "0", "a-b.c-d", "x.0"] {
            assert_eq!(name_error(ok), None, "{ok}");
        }
        for bad in ["-a", "a-", "a..b", ".a", "A", "a_b", "a.-b", "ä"] {
            assert_eq!(name_error(bad), Some(NAME_CHARS), "{bad}");
        }
        assert_eq!(name_error(""), Some(EMPTY));
        assert_eq!(name_error(&"a".repeat(254)), Some(TOO_LONG));
        assert_eq!(name_error(&"a".repeat(253)), None);
        assert_eq!(mesh_error("my_mesh-1.x"), None);
        assert_eq!(mesh_error("My"), Some(MESH_CHARS));
    }

    #[test]
    fn dns1035() {
        assert!(dns1035_errors("abc-123").is_empty());
        assert_eq!(dns1035_errors("1abc"), [DNS1035_CHARS]);
        assert_eq!(dns1035_errors("").len(), 1);
        assert_eq!(dns1035_errors(&format!("1{}", "a".repeat(70))).len(), 2);
        assert_eq!(dns1035_warning(Kind::Mesh, "m"), None);
        assert!(
            dns1035_warning(Kind::Zone, "1")
                .is_some_and(|w| w.starts_with("Invalid Zone resource name: '1'. It does not"))
        );
    }
    #[test]
    fn names_of_services() {
        let of = |name: &str| {
            let ctx = ValidateContext {
                name,
                ..ValidateContext::default()
            };
            service_warnings(
                Kind::MeshMultiZoneService,
                &ctx,
                ["80".to_owned(), "web".to_owned()].into_iter(),
            )
        };
        let zone = Labels::from([(labels::ZONE.to_owned(), "eu.1".to_owned())]);
        let ctx = ValidateContext {
            mesh: "m",
            name: "web",
            labels: Some(&zone),
        };
        let all = service_warnings(Kind::MeshService, &ctx, std::iter::once("a.b".to_owned()));
        assert!(
            all.len() == 2
                && all[0].contains("zone \"eu.1\" does not conform")
                && all[1].contains("): must not contain dots"),
            "{all:?}"
        );
        assert_eq!(of("ok-1"), Vec::<String>::new());
        assert_eq!(of(""), Vec::<String>::new());
        let all = of("http.bin");
        assert!(all[0].starts_with(
            "Invalid MeshMultiZoneService resource name: 'http.bin'. It does not conform to the \
             DNS format (RFC 1035)."
        ));
        let dots = "name \"http.bin\" does not conform to RFC 1123: must not contain dots. This \
                    is deprecated.";
        assert_eq!(
            all[1..],
            ["80", "web"]
                .map(|port| format!("Invalid MeshMultiZoneService SNI (port \"{port}\"): {dots}"))
        );
        assert!(of(&"a".repeat(64))[1].ends_with(
            "does not conform to RFC 1123: must be no more than 63 characters. This is deprecated."
        ));
        let length = |name: &str| {
            let mut out = Violations::new();
            validate_name_length(name, 63, &mut out);
            out.into_iter().map(|v| v.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(length(&"a".repeat(63)), Vec::<String>::new());
        assert_eq!(
            length(&"a".repeat(64)),
            ["name: must not be longer than 63 characters"]
        );
    }

    #[test]
    fn zone_names_are_those_of_kuma_without_capitals() {
        for name in [
            "default",
            "on_prem",
            "eu-1.dc_2",
            "1st",
            "_lab",
            &"z".repeat(63),
        ] {
            let mut violations = Violations::new();
            validate(Kind::Zone, "", name, &mut violations);
            assert!(
                zone_error(name).is_none() && violations.is_empty(),
                "{name}"
            );
        }
        for name in ["", "East", "-a", ".a", "a b", "a/b", &"z".repeat(64)] {
            assert!(zone_error(name).is_some(), "{name}");
        }
    }
}
