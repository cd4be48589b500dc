//! Translates between custom resources of Kubernetes and Ikada's resources.
