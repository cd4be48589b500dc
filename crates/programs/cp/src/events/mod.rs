//! Records the events of `ikadactl events`. `ikada_health::events` says how they are stored.
//!
//! Every task here sleeps until something happens.

mod availability;
mod recorder;
mod rejections;
mod topology;
mod zones;

pub use availability::record_availability;
pub use rejections::record_rejections;
pub use topology::record_topology;
pub use zones::{ZoneCopies, send_to_global};

use ikada_api_types::events::{Event, EventKind};
use ikada_model::{Key, now};

/// An event that happens now.
fn event(kind: EventKind, about: Option<&Key>, message: String) -> Event {
    let mut id = uuid::Uuid::new_v4().simple().to_string();
    id.truncate(16);
    Event {
        resource: about.map(Into::into),
        ..Event::new(id, kind, now(), message)
    }
}
