//! Headers of our own.

use http::{HeaderName, HeaderValue};

/// Header with the revision that an answer was read at, or that a write made.
pub const REVISION: HeaderName = HeaderName::from_static("ikada-revision");
/// Header that names the parts of a write that have no effect. The body's `warnings` hold only what
/// Kuma reports, as programs may compare them.
pub const WARNING: HeaderName = HeaderName::from_static("ikada-warning");
/// Header with the number of warnings at the start of [`WARNING`] that hold for good. A later write
/// may resolve the others.
pub const LASTING_WARNINGS: HeaderName = HeaderName::from_static("ikada-lasting-warnings");
/// Header of a global's answer that names the zones whose state is stale or missing, in the form of
/// [`WARNING`].
pub const STALE_ZONES: HeaderName = HeaderName::from_static("ikada-stale-zones");
/// Header of a write that may be repeated: the same key on the same request has the effect of once.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The longest value of [`WARNING`], in bytes. Reverse proxies reject an answer whose headers
/// exceed 4 KiB.
const MAX_WARNING: usize = 3000;
/// The longest single warning, in characters.
const MAX_WARNING_ITEM: usize = 600;

/// Joins warnings with `; ` into a value of [`WARNING`]. Characters outside of ASCII are escaped,
/// and warnings that do not fit are counted.
pub fn warning_value(warnings: &[String]) -> Option<HeaderValue> {
    let escape = |c: char| {
        if c == ' ' || c.is_ascii_graphic() {
            c.to_string()
        } else {
            c.escape_default().collect()
        }
    };
    let mut items = Vec::new();
    let mut room = MAX_WARNING;
    for warning in warnings {
        let mut item = warning
            .chars()
            .take(MAX_WARNING_ITEM)
            .map(escape)
            .collect::<String>()
            .replace("; ", ", ");
        item.truncate(MAX_WARNING_ITEM);
        let Some(left) = room.checked_sub(item.len() + 2) else {
            break;
        };
        room = left;
        items.push(item);
    }
    let left_out = warnings.len() - items.len();
    items.extend((left_out > 0).then(|| format!("{left_out} more warnings are not shown")));
    HeaderValue::from_str(&items.join("; "))
        .ok()
        .filter(|value| !value.is_empty())
}

/// Entity tag of a resource at a version.
pub fn etag(version: u64) -> HeaderValue {
    HeaderValue::from_str(&["\"", &version.to_string(), "\""].concat())
        .unwrap_or_else(|_| HeaderValue::from(version))
}
