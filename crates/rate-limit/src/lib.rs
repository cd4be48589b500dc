//! The rate limit service.
