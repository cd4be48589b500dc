//! The handlers of the endpoints, by subject. They know neither the table of endpoints nor the
//! router.

pub mod control_plane;
pub mod inspection;
pub mod reads;
pub mod security;
pub mod writes;
pub mod zone;
