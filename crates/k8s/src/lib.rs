//! Connects a zone to a Kubernetes cluster, which is a source and a mirror of the replicated store.
