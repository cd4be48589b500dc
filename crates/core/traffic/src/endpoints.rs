//! Reads the text form of Envoy's `/clusters` page, which has the counters of each endpoint.

use crate::destinations::stat_name;
use std::collections::BTreeMap;

/// Further endpoints of one proxy are ignored, and so are longer lines.
const MAX_ENDPOINTS: usize = 5000;
const MAX_LINE_BYTES: usize = 2048;

/// What Envoy has counted for one endpoint of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// The zone in which calls to it end.
    pub zone: String,
    /// The connections that are open, or are being opened.
    pub open_connections: u64,
    /// Connection attempts that failed, which includes their TLS handshake.
    pub failed_connections: u64,
    /// The calls that got a connection. Envoy counts a TCP connection as one.
    pub calls: u64,
    /// Those that have not ended.
    pub open_calls: u64,
    /// It fails its active health check.
    pub fails_health_check: bool,
    /// Outlier detection has ejected it.
    pub is_ejected: bool,
}

/// One reading of the endpoints to which a proxy has tried to connect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints(pub(crate) BTreeMap<(String, String), Endpoint>);

/// What happened at an endpoint between two readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointChange<'a> {
    /// The name of the cluster, as [`stat_name`] gives it.
    pub cluster: &'a str,
    /// The address and port.
    pub address: &'a str,
    /// The later reading.
    pub endpoint: &'a Endpoint,
    /// It has carried a call.
    pub is_used: bool,
    /// A connection attempt has failed.
    pub has_failed: bool,
    /// At both readings it had a connection and no call. If calls wait in its cluster, that
    /// connection is still being opened.
    pub is_stalled: bool,
}

impl Endpoints {
    /// Reads lines such as `web::10.0.0.1:80::cx_total::2`, and skips all others. An endpoint
    /// that was never tried is kept only if `is_wanted` accepts its address.
    pub fn parse(page: &str, is_wanted: &dyn Fn(&str) -> bool) -> Endpoints {
        let mut all = BTreeMap::new();
        let mut current = ("", Endpoint::default());
        let lines = page.lines().filter(|line| line.len() <= MAX_LINE_BYTES);
        for (subject, field, value) in lines.filter_map(fields) {
            if subject != current.0 {
                let finished = std::mem::replace(&mut current, (subject, Endpoint::default()));
                keep(&mut all, finished, is_wanted);
            }
            current.1.read(field, value);
        }
        keep(&mut all, current, is_wanted);
        Endpoints(all)
    }

    /// Compares each endpoint with an earlier reading.
    pub(crate) fn since<'a>(
        &'a self,
        earlier: &'a Endpoints,
    ) -> impl Iterator<Item = EndpointChange<'a>> {
        self.0.iter().map(|(key, now)| {
            let before = earlier.0.get(key);
            // A counter that has fallen was reset.
            let has_grown = |count: fn(&Endpoint) -> u64| {
                count(now) > 0 && count(now) != before.map_or(0, count)
            };
            let is_used = now.open_calls > 0 || has_grown(|it| it.calls);
            let was_open = before.is_some_and(|it| it.open_connections > 0);
            EndpointChange {
                cluster: &key.0,
                address: &key.1,
                endpoint: now,
                is_used,
                has_failed: has_grown(|it| it.failed_connections),
                is_stalled: !is_used && was_open && now.open_connections > 0,
            }
        })
    }
}

fn fields(line: &str) -> Option<(&str, &str, &str)> {
    let (rest, value) = line.rsplit_once("::")?;
    let (subject, field) = rest.rsplit_once("::")?;
    Some((subject, field, value))
}

/// Splits `web::10.0.0.1:80` into the cluster and the endpoint. Both can have an IPv6 address.
pub(crate) fn split_cluster(subject: &str) -> Option<(&str, &str)> {
    match subject.rfind("::[") {
        Some(at) => Some((&subject[..at], &subject[at + 2..])),
        None => subject.split_once("::"),
    }
}

fn keep(
    all: &mut BTreeMap<(String, String), Endpoint>,
    (subject, endpoint): (&str, Endpoint),
    is_wanted: &dyn Fn(&str) -> bool,
) {
    let attempts = [
        endpoint.open_connections,
        endpoint.failed_connections,
        endpoint.calls,
    ];
    let was_tried = attempts != [0; 3] || endpoint.fails_health_check;
    if let Some((cluster, address)) = split_cluster(subject)
        && (was_tried || is_wanted(address))
        && all.len() < MAX_ENDPOINTS
    {
        all.insert((stat_name(cluster), address.to_owned()), endpoint);
    }
}

impl Endpoint {
    fn read(&mut self, field: &str, value: &str) {
        let number = || value.parse().unwrap_or_default();
        match field {
            "cx_active" => self.open_connections = number(),
            "cx_connect_fail" => self.failed_connections = number(),
            "rq_total" => self.calls = number(),
            "rq_active" => self.open_calls = number(),
            "zone" => value.clone_into(&mut self.zone),
            "health_flags" => {
                self.fails_health_check = value.contains("/failed_active_hc");
                self.is_ejected = value.contains("/failed_outlier_check");
            }
            _ => {}
        }
    }
}
