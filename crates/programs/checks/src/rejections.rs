//! The proxies that keep trying to connect and are rejected. They may have no resource any more.

use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
    events::{Event, EventKind},
};
use ikada_health::{
    Visibility,
    events::{Class, Record, stored_proxy},
};
use ikada_model::{Key, Kind, Timestamp};
use ikada_world::World;
use std::collections::BTreeMap;

pub(super) fn findings(world: &World, visibility: &Visibility, now: Timestamp) -> Vec<Finding> {
    let own_zone = visibility.zone.as_deref();
    let mut rejections: Vec<Event> = Record::all(world)
        .filter(|record| record.class == Class::Proxies)
        .flat_map(|record| record.view(world, own_zone, now).events)
        .filter(|event| event.ongoing && event.kind == EventKind::ProxyRejected)
        .collect();
    rejections.sort_by_key(|event| event.last_time);
    // A proxy tries each node in turn. Its latest rejection counts.
    let latest: BTreeMap<(&str, Key), &Event> = rejections
        .iter()
        .filter_map(|event| Some(((&*event.zone, event.resource.as_ref()?.key()?), event)))
        .collect();
    // While a proxy is connected, whoever is rejected under its name is somebody else.
    let is_connected = |event| {
        stored_proxy(world, event, own_zone.is_none())
            .is_some_and(|proxy| visibility.last_report(world, proxy).is_connected())
    };
    latest
        .into_iter()
        .filter(|(_, event)| !is_connected(event))
        .map(|((zone, key), event)| {
            let severity = match key.kind {
                Kind::Dataplane => Severity::Warning,
                _ => Severity::Critical,
            };
            let subject = match own_zone {
                Some(_) => key.to_string(),
                None => format!("{key} in zone {zone:?}"),
            };
            let message = format!(
                "it keeps connecting from {} and is rejected: {}",
                event.address, event.message
            );
            let fix = "Give the proxy a valid token, or correct what the reason names, and restart \
                       it. If it is retired, stop it. `ikadactl events` shows when this began.";
            Cause::ProxyRefused.finding(severity, subject, message, fix)
        })
        .collect()
}
