//! Headers of our own.

use http::HeaderName;

/// Header with the revision that an answer was read at, or that a write made.
pub const REVISION: HeaderName = HeaderName::from_static("ikada-revision");
/// Header of a write that is stored and has no effect yet: what becomes of it. The body's `warnings` are about what was written.
pub const WARNING: HeaderName = HeaderName::from_static("ikada-warning");
/// Header of a write that may be repeated: the same key on the same request has the effect of once.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
