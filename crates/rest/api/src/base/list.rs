//! Query parameters: pages and filters of lists.

use crate::base::error::{ApiError, Parameter, title};
use ikada_model::{Dataplane, Kind, Resource, dataplane::GatewayType, dataplane::Tags, rest};
use serde_json::Value;
use std::collections::BTreeMap;

/// Decoded query, in the order of the request.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

/// Form decoding; a broken escape is kept as it is.
fn form_decode(text: &str) -> String {
    let spaced = text.replace('+', " ");
    crate::base::path::decode(&spaced).unwrap_or(spaced)
}

/// Form encoding as Go's `url.Values.Encode`.
fn form_encode(text: &str, out: &mut String) {
    for b in text.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                out.push(char::from(b))
            }
            b' ' => out.push('+'),
            _ => out.push_str(&format!("%{b:02X}")),
        }
    }
}

impl Query {
    /// Of the text after `?`.
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|p| !p.is_empty()).map(|p| {
            let (k, v) = p.split_once('=').unwrap_or((p, ""));
            (form_decode(k), form_decode(v))
        });
        Query(pairs.collect())
    }
    /// First value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(k, _)| k == key)
            .map(|(_, v)| v.as_str())
    }

    /// The first value of a parameter for which an empty value means the same as none.
    pub fn non_empty(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// All values of a key.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(k, _)| k == key)
            .map(|(_, v)| v.as_str())
    }
    /// `url` with this query, `offset` replaced, sorted by key. The next page does not wait for a
    /// change.
    pub fn link(&self, url: &str, offset: usize) -> String {
        let mut by_key: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (k, v) in self
            .0
            .iter()
            .filter(|(k, _)| !matches!(k.as_str(), "offset" | "index" | "wait"))
        {
            by_key.entry(k).or_default().push(v);
        }
        let offset = offset.to_string();
        by_key.insert("offset", vec![&offset]);
        let mut out = format!("{url}?");
        for (i, (k, v)) in by_key
            .iter()
            .flat_map(|(k, vs)| vs.iter().map(move |v| (k, v)))
            .enumerate()
        {
            if i > 0 {
                out.push('&');
            }
            form_encode(k, &mut out);
            out.push('=');
            form_encode(v, &mut out);
        }
        out
    }
}

/// Which items of a list are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    /// Index of the first.
    pub offset: usize,
    /// At most so many.
    pub size: usize,
}

impl Page {
    /// Of `size` and `offset`.
    pub fn parse(query: &Query) -> Result<Self, ApiError> {
        const DEFAULT: i64 = 100;
        const MAX: i64 = 1000;
        let bad_size = |reason: String| ApiError {
            parameters: vec![Parameter::new("size", reason)],
            ..ApiError::new(
                http::StatusCode::BAD_REQUEST,
                title::LIST,
                "Invalid page size",
            )
        };
        let size = match query.non_empty("size") {
            None => DEFAULT,
            Some(s) => s
                .parse::<i64>()
                .map_err(|_| bad_size("invalid format".into()))?,
        };
        if size <= 0 {
            return Err(bad_size("must be greater than 0".into()));
        }
        if size > MAX {
            return Err(bad_size(format!(
                "invalid page size of {size}. Maximum page size is {MAX}"
            )));
        }
        let bad_offset = |why: String| {
            ApiError::new(
                http::StatusCode::BAD_REQUEST,
                title::LIST,
                format!("invalid: invalid offset: {why}"),
            )
        };
        let offset = match query.non_empty("offset") {
            None => 0,
            Some(s) => s.parse::<i64>().map_err(|e| {
                let why = if *e.kind() == std::num::IntErrorKind::PosOverflow {
                    "value out of range"
                } else {
                    "invalid syntax"
                };
                bad_offset(format!("strconv.Atoi: parsing {s:?}: {why}"))
            })?,
        };
        if offset < 0 {
            return Err(bad_offset("must be non-negative".into()));
        }
        if offset > i64::MAX - size {
            return Err(bad_offset("exceeds maximum value".into()));
        }
        let fit =
            |n: i64| usize::try_from(n).map_err(|_| bad_offset("exceeds maximum value".into()));
        Ok(Page {
            offset: fit(offset)?,
            size: fit(size)?,
        })
    }
    /// Whether the item at this index is on the page.
    pub fn holds(&self, index: usize) -> bool {
        index >= self.offset && index - self.offset < self.size
    }
    /// How many there are, and those on the page.
    pub fn of<T>(&self, all: impl Iterator<Item = T>) -> (usize, Vec<T>) {
        let mut total = 0;
        let shown = all
            .inspect(|_| total += 1)
            .enumerate()
            .filter(|(index, _)| self.holds(*index))
            .map(|(_, item)| item)
            .collect();
        (total, shown)
    }
    /// Offset of the next page when there is one.
    pub fn next(&self, total: usize) -> Option<usize> {
        let end = self.offset.saturating_add(self.size);
        (end < total).then_some(end)
    }
}

/// Which resources of a list are wanted.
#[derive(Debug, Default)]
pub struct Filter {
    name: Option<String>,
    labels: BTreeMap<String, String>,
    tags: Vec<(String, String)>,
    gateway: Option<Gateway>,
    /// The words of `search`, in lower case.
    words: Vec<String>,
}

const MAX_WORDS: usize = 16;

/// The address of a proxy or an ExternalService.
pub fn address(resource: &Resource) -> Option<&str> {
    match resource.kind() {
        Kind::Dataplane => resource
            .view::<Dataplane>()
            .map(|dataplane| dataplane.networking.address.as_str()),
        Kind::ZoneIngress | Kind::ZoneEgress | Kind::ExternalService => {
            resource.spec.value()["networking"]["address"].as_str()
        }
        _ => None,
    }
}

/// The name that a search looks into. It lacks the hash that lists do not show.
pub fn searched_name(resource: &Resource) -> String {
    match resource.namespace() {
        "" => resource.display_name().to_lowercase(),
        namespace => format!("{}.{namespace}", resource.display_name()).to_lowercase(),
    }
}

/// The text that a search looks at, in lower case. It has a line for the name, the address, and
/// each label and tag in both spellings.
pub fn searched_text(resource: &Resource) -> String {
    let networking = (resource.kind() == Kind::Dataplane)
        .then(|| resource.view::<Dataplane>())
        .flatten()
        .map(|dataplane| &dataplane.networking);
    let tags = networking.into_iter().flat_map(|n| {
        n.inbound
            .iter()
            .map(|inbound| &inbound.tags)
            .chain(n.gateway.iter().map(|gateway| &gateway.tags))
    });
    let mut text = format!(
        "{}\n{}",
        searched_name(resource),
        address(resource).unwrap_or_default()
    );
    for (key, value) in rest::shown_labels(resource).iter().chain(tags.flatten()) {
        text.extend([
            "\n",
            key.as_str(),
            "=",
            value.as_str(),
            "\n",
            key.as_str(),
            ":",
            value.as_str(),
        ]);
    }
    text.to_lowercase()
}

#[derive(Clone, Copy, Debug)]
enum Gateway {
    Any,
    None,
    Only(GatewayType),
}

impl Filter {
    /// Of a query. `template` is the path with parameters in braces.
    pub fn parse(kind: Kind, query: &Query, template: &str) -> Result<Self, ApiError> {
        let refuse = |field: String, reason: String| {
            ApiError::invalid(title::LIST, vec![Parameter::new(field, reason)])
        };
        let mut f = Filter {
            name: query.non_empty("name").map(str::to_owned),
            ..Filter::default()
        };
        for (key, value) in query.0.iter().filter(|(k, _)| k.starts_with("filter[")) {
            let field = || format!("{template}.{key}");
            let inner = &key["filter[".len()..];
            let on_label = inner.strip_prefix("labels.");
            let Some((label, rest)) = on_label.and_then(|it| it.split_once(']')) else {
                return Err(refuse(
                    field(),
                    "filters are only supported on labels".into(),
                ));
            };
            if !rest.is_empty() {
                return Err(refuse(field(), "advanced filters are not supported".into()));
            }
            f.labels.insert(label.to_owned(), value.clone());
        }
        f.words = query
            .all("search")
            .filter(|word| !word.is_empty())
            .map(str::to_lowercase)
            .collect();
        if f.words.len() > MAX_WORDS {
            return Err(refuse(
                "search".into(),
                format!("may be given {MAX_WORDS} times"),
            ));
        }
        if matches!(kind, Kind::Dataplane | Kind::ExternalService) {
            f.tags = query
                .all("tag")
                .filter_map(|t| t.split_once(':'))
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .collect();
        }
        if kind == Kind::Dataplane
            && let Some(g) = query.non_empty("gateway")
        {
            f.gateway = Some(match g.to_lowercase().as_str() {
                "true" => Gateway::Any,
                "false" => Gateway::None,
                "builtin" => Gateway::Only(GatewayType::Builtin),
                "delegated" => Gateway::Only(GatewayType::Delegated),
                _ => {
                    let reason = format!(
                        "shoud use `true`, `false`, 'builtin' or 'delegated' instead of {g}"
                    );
                    return Err(refuse(format!("{template}.gateway"), reason));
                }
            });
        }
        Ok(f)
    }

    /// Whether a resource is wanted.
    pub fn accepts(&self, r: &Resource) -> bool {
        self.name.as_deref().is_none_or(|n| r.name().contains(n))
            && (self.labels.is_empty() || self.accepts_labels(r))
            && (self.tags.is_empty() || self.accepts_tags(r))
            && self.accepts_gateway(r)
            && (self.words.is_empty() || self.accepts_words(r))
    }

    fn accepts_labels(&self, r: &Resource) -> bool {
        let shown = rest::shown_labels(r);
        self.labels.iter().all(|(k, v)| shown.get(k) == Some(v))
    }

    fn accepts_words(&self, r: &Resource) -> bool {
        let text = searched_text(r);
        self.words
            .iter()
            .all(|word| text.contains(word.as_str()) || word == r.name())
    }

    /// It accepts everything.
    pub fn is_empty(&self) -> bool {
        self.name.is_none()
            && self.labels.is_empty()
            && self.tags.is_empty()
            && self.gateway.is_none()
            && self.words.is_empty()
    }

    /// All tags on one and the same inbound, or on the gateway; a value counts when it contains the
    /// given text.
    fn accepts_tags(&self, r: &Resource) -> bool {
        let fuzzy = |tags: &Tags| {
            self.tags.iter().all(|(k, v)| {
                tags.get(k)
                    .is_some_and(|have| v == "*" || have.contains(v.as_str()))
            })
        };
        match r.view::<Dataplane>() {
            Some(dp) => dp
                .networking
                .inbound
                .iter()
                .map(|i| &i.tags)
                .chain(dp.networking.gateway.iter().map(|g| &g.tags))
                .any(fuzzy),
            None => r
                .spec
                .value()
                .get("tags")
                .and_then(Value::as_object)
                .is_some_and(|m| {
                    fuzzy(
                        &m.iter()
                            .filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned())))
                            .collect(),
                    )
                }),
        }
    }

    fn accepts_gateway(&self, r: &Resource) -> bool {
        let Some(wanted) = self.gateway else {
            return true;
        };
        let has = r
            .view::<Dataplane>()
            .and_then(|dp| dp.networking.gateway.as_ref())
            .map(|g| g.kind);
        match wanted {
            Gateway::Any => has.is_some(),
            Gateway::None => has.is_none(),
            Gateway::Only(kind) => has == Some(kind),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(q: &str) -> Result<Page, ApiError> {
        Page::parse(&Query::parse(q))
    }

    #[test]
    fn pages() {
        assert_eq!(
            page("").unwrap(),
            Page {
                offset: 0,
                size: 100
            }
        );
        assert_eq!(page("size=2&offset=4").unwrap().next(7), Some(6));
        assert_eq!(page("size=2&offset=4").unwrap().next(6), None);
        assert!(
            !page("size=2&offset=4").unwrap().holds(3) && page("size=2&offset=4").unwrap().holds(5)
        );
        for (q, why) in [
            ("size=x", "invalid format"),
            ("size=0", "must be greater than 0"),
            (
                "size=1001",
                "invalid page size of 1001. Maximum page size is 1000",
            ),
        ] {
            let e = page(q).unwrap_err();
            assert_eq!(
                (e.detail.as_str(), e.parameters),
                ("Invalid page size", vec![Parameter::new("size", why)])
            );
        }
        for (q, why) in [
            (
                "offset=x",
                "invalid: invalid offset: strconv.Atoi: parsing \"x\": invalid syntax",
            ),
            ("offset=-1", "invalid: invalid offset: must be non-negative"),
            (
                "offset=9223372036854775807",
                "invalid: invalid offset: exceeds maximum value",
            ),
            (
                "offset=99999999999999999999",
                "invalid: invalid offset: strconv.Atoi: parsing \"99999999999999999999\": value \
                 out of range",
            ),
        ] {
            assert_eq!(page(q).unwrap_err().detail, why);
        }
    }

    #[test]
    fn links() {
        let q = Query::parse("size=1&name=end&offset=0&index=7&wait=1s&filter[labels.a]=b");
        assert_eq!(
            q.link("http://h:1/x", 1),
            "http://h:1/x?filter%5Blabels.a%5D=b&name=end&offset=1&size=1"
        );
    }

    #[test]
    fn filters_that_are_refused() {
        let check = |q: &str| {
            Filter::parse(
                Kind::Dataplane,
                &Query::parse(q),
                "/meshes/{mesh}/dataplanes",
            )
            .unwrap_err()
            .parameters
            .remove(0)
        };
        assert_eq!(
            check("filter[foo]=x"),
            Parameter::new(
                "/meshes/{mesh}/dataplanes.filter[foo]",
                "filters are only supported on labels"
            )
        );
        assert_eq!(
            check("filter[labels.a][eq]=x").reason,
            "advanced filters are not supported"
        );
        assert_eq!(
            check("gateway=maybe").reason,
            "shoud use `true`, `false`, 'builtin' or 'delegated' instead of maybe"
        );
    }
}
