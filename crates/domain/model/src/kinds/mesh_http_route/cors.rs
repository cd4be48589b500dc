//! The CORS filter, with the fields of Gateway API.

use super::METHODS;
use crate::{
    ident,
    schema::Describe,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};

/// `cors`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Cors {
    /// The origins that may read responses: `https://app.example.com`, `https://*.example.com`, or
    /// `*` for all.
    #[schema(required, at_least(1), at_most(64))]
    pub allow_origins: Vec<String>,
    /// Whether they may send cookies and other credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_credentials: Option<bool>,
    /// The methods that they may use besides GET, HEAD and POST, or `*` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(9))]
    pub allow_methods: Option<Vec<String>>,
    /// The request headers that they may set, or `*` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(64))]
    pub allow_headers: Option<Vec<String>>,
    /// The response headers that they may read. `*` means all, but only without credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(64))]
    pub expose_headers: Option<Vec<String>>,
    /// The seconds for which a browser caches the answer to a preflight request. The default is 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(signed, at_least(1))]
    pub max_age: Option<u32>,
}

/// An item of `allowOrigins`.
#[derive(Debug, PartialEq, Eq)]
pub enum Origin {
    /// `*`
    Any,
    /// One origin, as browsers spell it.
    Exact(String),
    /// The origins with any host between these two texts, such as `https://` and
    /// `.example.com:8443`.
    Wildcard(String, String),
}

impl Origin {
    /// `None` if the text is no origin.
    pub fn parse(text: &str) -> Option<Origin> {
        if text == "*" {
            return Some(Origin::Any);
        }
        let text = text.to_ascii_lowercase();
        let (scheme, authority) = text.split_once("://")?;
        let default_port = [("http", 80), ("https", 443)]
            .into_iter()
            .find(|(known, _)| *known == scheme)?
            .1;
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port > 0)?),
            None => (authority, default_port),
        };
        let port = if port == default_port {
            String::new()
        } else {
            format!(":{port}")
        };
        let is_name = |name: &str| name.len() <= 253 && ident::is_rfc1123_subdomain(name);
        match host.strip_prefix('*') {
            Some(rest) if rest.is_empty() || rest.strip_prefix('.').is_some_and(is_name) => Some(
                Origin::Wildcard(format!("{scheme}://"), format!("{rest}{port}")),
            ),
            _ => is_name(host).then(|| Origin::Exact(format!("{scheme}://{host}{port}"))),
        }
    }
}

impl Cors {
    pub(super) fn shares_credentials_with_all(&self) -> bool {
        self.allow_credentials == Some(true)
            && self
                .allow_origins
                .iter()
                .any(|origin| origin == "*" || origin.ends_with("://*"))
    }

    pub(super) fn validate(&self, at: &Path, out: &mut Violations) {
        let mut check =
            |field: &str, items: &[String], is_valid: &dyn Fn(&str) -> bool, message: &str| {
                for (i, item) in items.iter().enumerate() {
                    if item == "*" && items.len() > 1 {
                        out.add(at.field(field).index(i), "`*` must be the only item");
                    } else if item != "*" && !is_valid(item) {
                        out.add(at.field(field).index(i), message);
                    }
                }
            };
        let origin = "must be an origin without a path, such as https://app.example.com or https://*.example.com";
        check(
            "allowOrigins",
            &self.allow_origins,
            &|item| Origin::parse(item).is_some(),
            origin,
        );
        let methods = self.allow_methods.as_deref().unwrap_or_default();
        check(
            "allowMethods",
            methods,
            &|item| METHODS.contains(&item),
            "must be an HTTP method in upper case",
        );
        let is_name = |name: &str| {
            (1..=256).contains(&name.len())
                && name
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&b))
        };
        for (field, names) in [
            ("allowHeaders", &self.allow_headers),
            ("exposeHeaders", &self.expose_headers),
        ] {
            check(
                field,
                names.as_deref().unwrap_or_default(),
                &is_name,
                "must be the name of a header",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn origins_are_spelled_as_browsers_do() {
        assert_eq!(
            Origin::parse("HTTPS://App.test:443"),
            Some(Origin::Exact("https://app.test".to_owned()))
        );
        assert_eq!(
            Origin::parse("http://*.test:443"),
            Some(Origin::Wildcard(
                "http://".to_owned(),
                ".test:443".to_owned()
            ))
        );
        for bad in [
            "app.test",
            "https://app.test/",
            "https://*app.test",
            "https://a.*.test",
            "ftp://a",
            "https://a:0",
            "https://",
            "null",
        ] {
            assert_eq!(Origin::parse(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn the_spelling_of_an_origin_means_the_same(text in r"https?://[*aB.é]{0,4}(:[0-9+]{0,3})?") {
            let spelled = Origin::parse(&text).map(|origin| match origin {
                Origin::Any => "*".to_owned(),
                Origin::Exact(text) => text,
                Origin::Wildcard(start, end) => format!("{start}*{end}"),
            });
            prop_assert_eq!(spelled.and_then(|text| Origin::parse(&text)), Origin::parse(&text));
        }
    }
}
