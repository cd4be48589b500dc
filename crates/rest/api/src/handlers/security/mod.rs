//! Logins, permissions, tokens, the CAs of meshes and the keys of the cluster.

pub mod can_i;
pub mod cluster_keys;
pub mod enrollment;
pub mod login;
pub mod mesh_ca;
pub mod tokens;
