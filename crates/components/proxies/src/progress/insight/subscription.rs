//! The state of one xDS stream, which becomes a subscription in its proxy's insight.

use super::stored::{close_subscriptions, connect_time, insert_by_time, is_closed};
use crate::subscriptions;
use ikada_model::{JsonExt, Resource, Timestamp, now, release::Release};
use ikada_xds::type_url;
use serde_json::{Map, Value, json};
use std::time::Duration;

/// During a burst, the insight of a new stream is written once the stream has been quiet for this
/// long.
const QUIET: Duration = Duration::from_secs(1);
/// During a burst, a stream that is older than this is written even if it is not quiet.
const MAX_DEFERRAL: Duration = Duration::from_secs(30);

/// The response counters of one type.
#[derive(Default, Clone, Copy)]
struct Counts {
    sent: u64,
    acknowledged: u64,
    rejected: u64,
}

impl Counts {
    fn to_json(self) -> Value {
        let mut m = Map::new();
        for (name, n) in [
            ("responsesSent", self.sent),
            ("responsesAcknowledged", self.acknowledged),
            ("responsesRejected", self.rejected),
        ] {
            if n > 0 {
                m.insert(name.into(), n.to_string().into());
            }
        }
        m.into()
    }
}

/// One stream as the insight shows it.
pub struct Subscription {
    pub(super) id: String,
    instance: String,
    connected: Timestamp,
    disconnected: Option<Timestamp>,
    last_update: Option<Timestamp>,
    total: Counts,
    /// CDS, EDS, LDS, RDS.
    by_type: [Counts; 4],
    /// The proxy's versions, as JSON.
    version: Box<str>,
    last_nack: Option<String>,
    /// The type and the description of a response without an answer.
    unanswered: Option<(String, String)>,
    /// The proxy has said that it stops.
    pub is_stopping: bool,
    /// It has also said that it does not return.
    pub leaves: bool,
    /// The id of the server CAs that the proxy has saved.
    pub server_cas: Option<String>,
}

/// What happened to a response.
#[derive(Clone, Copy)]
pub enum Event {
    Sent,
    Acknowledged,
    Rejected,
}

impl Subscription {
    /// Starts the subscription of a new stream with this node metadata.
    pub fn new(instance: &str, metadata: &Value) -> Self {
        let mut version = metadata
            .get("version")
            .cloned()
            .unwrap_or_else(|| json!({}));
        if let Some(Value::Object(kuma_dp)) = version.get_mut("kumaDp") {
            let compatible = kuma_dp
                .get("version")
                .and_then(Value::as_str)
                .and_then(Release::known)
                .is_some();
            kuma_dp.insert("kumaCpCompatible".into(), compatible.into());
        }
        Subscription {
            id: uuid::Uuid::new_v4().to_string(),
            instance: instance.to_owned(),
            connected: now(),
            disconnected: None,
            last_update: None,
            total: Counts::default(),
            by_type: Default::default(),
            version: version.to_string().into(),
            last_nack: None,
            unanswered: None,
            is_stopping: false,
            leaves: false,
            server_cas: None,
        }
    }

    /// When the stream began.
    pub fn connected(&self) -> Timestamp {
        self.connected
    }

    pub(super) fn is_open(&self) -> bool {
        self.disconnected.is_none()
    }

    /// Whether the proxy is an `ikada-dp`.
    pub fn is_of_ikada_dp(&self) -> bool {
        self.version.contains("ikada-dp-")
    }

    fn begin_after(&mut self, other: Option<Timestamp>, milliseconds: i64) {
        if let Some(other) = other {
            let later = Timestamp(other.0.saturating_add(milliseconds * 1_000_000));
            self.connected = self.connected.max(later);
        }
    }

    /// Sorts after the open subscriptions of an insight, also if their node's clock is ahead.
    pub fn begin_after_open(&mut self, insight: &Resource) {
        let open = subscriptions(insight)
            .iter()
            .filter(|s| s.disconnect_time.is_none());
        let times = open.filter_map(|s| Timestamp::parse(s.connect_time.as_deref()?).ok());
        // A millisecond later, the time differs also as text.
        self.begin_after(times.max(), 1);
    }

    /// Becomes the newest subscription of an insight, also if the clock that dated the `newest` one
    /// so far is ahead, and closes the others.
    pub fn succeed(&mut self, insight: &mut Value, newest: Option<Timestamp>) {
        // A stream that is not in the insight yet may have taken the next millisecond.
        self.begin_after(newest, 2);
        close_subscriptions(insight, |_| true);

        let mut list = insight["subscriptions"].items().to_vec();
        insert_by_time(&mut list, self.to_json(), self.connected);
        insight["subscriptions"] = list.into();
    }

    /// Adds itself to an insight, of which at most `limit` subscriptions stay. While it is open, it
    /// closes the earlier ones.
    pub(super) fn write_into(&self, insight: &mut Value, limit: usize) {
        if self.is_open() {
            close_subscriptions(insight, |other| {
                other["id"] != self.id && connect_time(other).is_none_or(|it| it <= self.connected)
            });
        }
        let Some(Value::Array(list)) = insight.get_mut("subscriptions") else {
            return;
        };

        if self.is_open() {
            // A clock that was ahead must not keep a closed subscription the newest one.
            let latest = Some(now().max(self.connected));
            list.retain(|other| !is_closed(other) || connect_time(other) <= latest);
        }
        insert_by_time(list, self.to_json(), self.connected);
        list.drain(..list.len().saturating_sub(limit));
    }

    /// Counts an event.
    pub fn count(&mut self, url: &str, event: Event) {
        let slot = [
            type_url::CLUSTER,
            type_url::ENDPOINTS,
            type_url::LISTENER,
            type_url::ROUTE,
        ]
        .iter()
        .position(|t| *t == url);
        let typed = slot.and_then(|i| self.by_type.get_mut(i));
        for counts in [Some(&mut self.total), typed].into_iter().flatten() {
            match event {
                Event::Sent => counts.sent += 1,
                Event::Acknowledged => counts.acknowledged += 1,
                Event::Rejected => counts.rejected += 1,
            }
        }
        self.last_update = Some(now());
    }

    /// Records the proxy's last NACK.
    pub fn rejected(&mut self, message: String) {
        self.last_nack = Some(message);
    }

    /// Records that a response has had no answer for this long.
    pub fn unanswered(&mut self, url: &str, age: Duration) {
        self.unanswered = Some((
            url.to_owned(),
            format!("{url} not answered for {} s", age.as_secs()),
        ));
    }

    /// Records an ACK of this type. Returns whether that clears a reported error.
    pub fn answered(&mut self, url: &str) -> bool {
        self.unanswered.take_if(|(late, _)| late == url).is_some()
    }

    /// Records that the proxy has acknowledged its whole snapshot. Returns whether that clears a
    /// reported NACK.
    pub fn clear_nack(&mut self) -> bool {
        self.last_nack.take().is_some()
    }

    /// Whether the stream is new and still receives its first configuration. `has_all` says that it
    /// has been in sync once.
    pub(super) fn is_starting(&self, now: Timestamp, has_all: bool) -> bool {
        let within = |at: Timestamp, time: Duration| {
            u128::try_from(now.0.saturating_sub(at.0)).is_ok_and(|ago| ago < time.as_nanos())
        };
        self.is_open()
            && within(self.connected, MAX_DEFERRAL)
            && self.last_update.map_or(!has_all, |at| within(at, QUIET))
    }

    /// The stream's last NACK, or else its unanswered response.
    pub(super) fn last_error(&self) -> Option<&String> {
        self.last_nack
            .as_ref()
            .or(self.unanswered.as_ref().map(|(_, text)| text))
    }

    /// Records that the stream has closed.
    pub fn disconnect(&mut self) {
        self.disconnected.get_or_insert_with(now);
    }

    pub(super) fn to_json(&self) -> Value {
        let mut status = json!({"total": self.total.to_json()});
        if let Some(time) = self.last_update {
            status["lastUpdateTime"] = time.to_string().into();
        }
        for (name, counts) in ["cds", "eds", "lds", "rds"].into_iter().zip(&self.by_type) {
            status[name] = counts.to_json();
        }

        let mut all = json!({
            "id": self.id,
            "controlPlaneInstanceId": self.instance,
            "connectTime": self.connected.to_string(),
            "status": status,
            "version": serde_json::from_str::<Value>(&self.version).unwrap_or_default(),
        });
        if let Some(time) = self.disconnected {
            all["disconnectTime"] = time.to_string().into();
        }
        all
    }
}
