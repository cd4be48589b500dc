//! Settings of the REST API.

use regex::{Regex, RegexBuilder};

/// The GUI's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gui {
    /// `apiServer.gui.enabled` and not a federated zone.
    pub enabled: bool,
    /// `apiServer.gui.basePath`, starts with `/` and does not end with it.
    pub base_path: String,
    /// `apiServer.gui.rootUrl`: where browsers reach the GUI through a reverse proxy. It does not
    /// end with `/`.
    pub root_url: Option<String>,
    /// `apiServer.gui.serviceLinks`: items of the form `TITLE=URL`, whose URLs are those of HTTP or
    /// HTTPS.
    pub service_links: Vec<String>,
}

impl Gui {
    /// The path of the GUI in the browser, without a `/` at its end.
    pub fn public_path(&self) -> &str {
        let Some(url) = &self.root_url else {
            return &self.base_path;
        };
        let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        rest.find('/').map_or("", |start| &rest[start..])
    }
}

impl Default for Gui {
    fn default() -> Self {
        Gui {
            enabled: false,
            base_path: "/gui".into(),
            root_url: None,
            service_links: Vec::new(),
        }
    }
}

/// An entry of the setting is not a valid regular expression.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an origin, a host name or a regular expression")]
pub struct InvalidOrigin(String);

/// `apiServer.corsAllowedDomains`: the other sites whose pages may read responses. By default there
/// are none.
#[derive(Clone, Debug, Default)]
pub struct AllowedOrigins(Vec<Regex>);

impl AllowedOrigins {
    /// Each entry is an origin, a host name, or a regular expression that matches all of one. In
    /// the first two a dot is only a dot.
    pub fn parse(entries: &[String]) -> Result<Self, InvalidOrigin> {
        let parse = |entry: &String| {
            let is_literal = entry
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_.:/".contains(&b));
            let pattern = if is_literal {
                regex::escape(entry.trim_end_matches('/'))
            } else {
                entry.clone()
            };
            // It is compiled alone first, so that an unbalanced parenthesis cannot escape from the
            // anchors.
            let anchored = Regex::new(&pattern).and_then(|_| {
                RegexBuilder::new(&format!("^(?:{pattern})$"))
                    .case_insensitive(true)
                    .build()
            });
            anchored.map_err(|_| InvalidOrigin(entry.clone()))
        };
        entries
            .iter()
            .filter(|entry| !entry.is_empty())
            .map(parse)
            .collect::<Result<_, _>>()
            .map(AllowedOrigins)
    }

    /// Whether a page of this origin may read responses.
    pub fn allows(&self, origin: &str) -> bool {
        let Some((_, authority)) = origin.split_once("://") else {
            return false;
        };
        let host = authority
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map_or(authority, |(host, _)| host);
        self.0.iter().any(|allowed| {
            [origin, authority, host]
                .into_iter()
                .any(|form| allowed.is_match(form))
        })
    }

    /// Whether no other site is allowed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_matches_a_whole_origin_or_host() {
        let allowed = AllowedOrigins::parse(
            &[
                "https://a.example.com/",
                "b.example.com",
                r".*\.corp\.example",
            ]
            .map(String::from),
        )
        .unwrap();
        for origin in [
            "https://a.example.com",
            "http://B.example.com:3000",
            "https://x.corp.example",
        ] {
            assert!(allowed.allows(origin), "{origin}");
        }
        for origin in [
            "http://a.example.com",
            "https://bxexample.com",
            "https://b.example.com.evil.example",
            "https://x.corp.example.org",
            "null",
        ] {
            assert!(!allowed.allows(origin), "{origin}");
        }
        for entry in ["*", "*.example.com", "a)|(b"] {
            assert!(
                AllowedOrigins::parse(&[entry.to_owned()]).is_err(),
                "{entry}"
            );
        }
    }
}
