//! Logins, permissions, tokens and the CAs of meshes.

pub mod can_i;
pub mod enrollment;
pub mod login;
pub mod mesh_ca;
pub mod tokens;
