//! Drives a receiver.

use super::{
    node::{ATTEMPTS, Node, blocking, ticks},
    stream::Wire,
    traces::ReceivedTraces,
};
use crate::{
    hold::CHOOSE,
    machine::{End, Event, LinkError, Receiver, Report, Step},
    protocol::Protocol,
    rules::Direction,
};
use bytes::Bytes;
use ikada_zone_state::zone_online;
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// How long after Kuma's first response those of the other kinds are waited for: an older one does
/// not know all.
const ALL_KINDS: Duration = Duration::from_secs(10);

type LockedReceiver = Arc<Mutex<Box<dyn Receiver>>>;

/// Stores and answers until nothing is left to do.
async fn settle(
    node: &Node,
    zone: &str,
    receiver: &LockedReceiver,
    wire: &Wire,
    mut incoming: Option<Bytes>,
) -> Result<(), LinkError> {
    let mut lost = 0;
    let mut traces = ReceivedTraces::new(&node.options.tracer);
    while lost < ATTEMPTS {
        let room = node.room().await?;
        receiver.lock().set_room(room);
        let world = node.options.store.world();
        node.require_zone(&world, zone)?;
        let budget = node.options.store.quota().budget(&world);
        receiver.lock().set_quota(budget);
        let received = incoming.take();
        // The message holds its share of the memory budget until the step is done.
        let step = blocking(receiver, move |r| {
            received
                .as_ref()
                .map_or(Ok(()), |message| r.receive(message.clone(), &world))
                .and_then(|()| Ok((r.traces(), r.step(&world)?)))
        });
        let (parents, step) = step.await??;
        traces.start(zone, parents);
        match step {
            Step::Propose(ops) => {
                let began = Instant::now();
                if node.propose_received(zone, ops, &traces.contexts()).await? {
                    receiver.lock().committed();
                    node.observe(zone, Event::Stored(began.elapsed()));
                } else {
                    lost += 1;
                }
            }
            Step::Send(message) => wire.send(message, node.options.patience).await?,
            Step::Idle => {
                traces.finish(None);
                receiver
                    .lock()
                    .events()
                    .into_iter()
                    .for_each(|event| node.observe(zone, event));
                return Ok(());
            }
        }
    }
    Err("other writers keep changing the same resources".into())
}

fn log_report(node: &Node, end: &End, report: &Report, before: Option<&Report>) {
    let zone = &end.zone;
    let sender = end.direction.origin();
    for refusal in report
        .refused
        .iter()
        .filter(|text| before.is_none_or(|before| !before.refused.contains(text)))
    {
        tracing::warn!(zone, "refused from the {sender}: {refusal}");
    }
    let cause = |report: &Report| report.held.as_ref().map(|held| held.cause.clone());
    match &report.held {
        _ if cause(report) == before.and_then(cause) => {}
        Some(held) if held.frozen => {
            tracing::warn!(
                zone,
                differences = held.count,
                "zone is frozen and keeps its meshes, keys and policies: {}. {CHOOSE}",
                held.reason
            );
        }
        Some(held) => tracing::warn!(
            zone,
            count = held.count,
            "changes from the {sender} are held back: {}",
            held.reason
        ),
        None => tracing::info!(zone, "changes from the {sender} are no longer held back"),
    }
    node.observe(
        zone,
        Event::Held(report.held.as_ref().map_or(0, |held| held.count)),
    );
}

/// Whether a zone's stream to its global is about to open. Only that stream marks the link as up,
/// which `zone confirm` requires, so the insight shows no new hold before.
fn is_link_opening(node: &Node, end: &End) -> bool {
    end.direction == Direction::ToZone
        && node.is_store_complete()
        && !zone_online(&node.options.store.world(), &end.zone)
}

/// Until the stream has to end. `identified` is called when the other side is known to be the right
/// one, and `complete` when all that it had at the start is stored. A zone passes whether its
/// global is known to be `supported`.
pub(super) async fn receive(
    node: &Node,
    end: End,
    protocol: Protocol,
    mut wire: Wire,
    mut supported: Option<watch::Receiver<bool>>,
    identified: impl FnOnce(),
    complete: impl FnOnce(),
) -> Result<!, LinkError> {
    let _counted = node.counted(&end);
    let receiver: LockedReceiver = Arc::new(Mutex::new(protocol.receiver(end.clone())));
    let mut ticks = ticks();
    let mut logged = None;
    let mut noted = None;
    let mut complete = Some(complete);
    let mut identified = Some(identified);
    let mut first_heard = None::<Instant>;
    let mut last_heard = Instant::now();
    let mut incoming = None;
    // A zone of Kuma that has nothing says nothing.
    let may_be_silent = protocol == Protocol::Kuma && end.direction == Direction::ToGlobal;
    loop {
        if let Some(supported) = &mut supported {
            receiver
                .lock()
                .set_sender_supported(*supported.borrow_and_update());
        }
        settle(node, &end.zone, &receiver, &wire, incoming.take()).await?;
        if let Some(identified) = identified.take_if(|_| receiver.lock().is_identified()) {
            identified();
        }
        if let Some(complete) = complete.take_if(|_| receiver.lock().is_complete()) {
            complete();
        }
        tokio::select! {
            message = wire.message() => {
                incoming = Some(message?);
                last_heard = Instant::now();
                first_heard.get_or_insert(last_heard);
                continue;
            }
            Some(()) = async { supported.as_mut()?.changed().await.ok() } => continue,
            _ = ticks.tick() => {}
        }
        if !end
            .direction
            .missing(&node.options.store.member_capabilities().common())
            .eq(end.direction.missing(&end.capabilities))
        {
            return Err(
                "the members of the receiving cluster now read other kinds or fields; the zone \
                 reconnects to sync them"
                    .into(),
            );
        }
        let report = receiver.lock().report();
        if complete.is_none() && logged.as_ref() != Some(&report) {
            log_report(node, &end, &report, logged.as_ref());
            logged = Some(report.clone());
        }
        let is_early = report.held.is_some() && is_link_opening(node, &end);
        if complete.is_none() && !is_early && noted.as_ref() != Some(&report) {
            node.edit_insight(&end.zone, false, |insight| insight.note_report(&report, ""))
                .await?;
            noted = Some(report);
        }
        if first_heard.is_some_and(|at| at.elapsed() > ALL_KINDS) {
            receiver.lock().stop_waiting();
        }
        if complete.is_some()
            && !may_be_silent
            && last_heard.elapsed().min(wire.activity.since_payload()) > node.options.patience
        {
            let is_unanswered = protocol == Protocol::Kuma && first_heard.is_none();
            let hint = if is_unanswered {
                " (if the global is a restored Ikada, it waits for `ikadactl zone confirm`)"
            } else {
                ""
            };
            return Err(node.stalled(&end.zone, &format!("the subscriptions{hint}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        net::{activity::Activity, tests::options},
        proto::ikada::{FromReceiver, from_receiver::Said},
    };
    use ikada_fake_store::FakeStore;
    use ikada_world::{Capabilities, Capability};
    use prost::Message;
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn a_zone_announces_what_all_members_read_and_reconnects_when_the_last_is_upgraded() {
        let store = FakeStore::new();
        let older = Capabilities::default().without([Capability::Kind(ikada_model::Kind::MeshTLS)]);
        store.conditions().members = [("old".to_owned(), older.clone())].into_iter().collect();
        let node = Node::new(options(&store), Direction::ToGlobal, "east");
        let (tx, mut sent) = mpsc::channel(4);
        // The global never answers. A wire of Kuma's protocol waits for that without heartbeats.
        let wire = Wire::new(
            Protocol::Kuma,
            Activity::default(),
            tx,
            std::future::pending(),
        );
        let upgrade = async {
            let Some(Said::Hello(hello)) = FromReceiver::decode(sent.recv().await.unwrap())
                .unwrap()
                .said
            else {
                panic!("no Hello")
            };
            assert_eq!(hello.capabilities, older.names());
            store.conditions().members = Default::default();
        };
        let (Err(why), ()) = tokio::join!(
            receive(
                &node,
                node.end(Direction::ToZone, "east"),
                Protocol::Ikada,
                wire,
                None,
                || (),
                || ()
            ),
            upgrade
        );
        assert!(why.0.contains("other kinds or fields"), "{why}");
    }
}
