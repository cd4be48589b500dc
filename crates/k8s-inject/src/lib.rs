//! Injects the sidecar into a Pod.
