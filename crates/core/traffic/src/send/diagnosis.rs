//! Names the hop at which a real call ended.
//!
//! Envoy's answer is about this call alone, while counters include other traffic. So a counter that
//! stood still rules a hop out, and one that rose names a hop only if no other failure rose too.

use super::{
    Answer, BodyEnd, Counts, EndpointCounts, EnvoyReply, Observation, Station, Way, wording,
};
use ikada_api_types::{
    explain::{CallPath, Verdict},
    send::{
        Diagnosis, Hop,
        HopFailure::{self, *},
        HopRole::{self, *},
        SendOutcome,
    },
};

/// A call that ends sooner may have been on its way, so a hop that counted nothing is not silent.
const SILENCE_MILLISECONDS: u64 = 2000;
/// The most endpoints that the evidence lists.
const MAX_LISTED: usize = 8;

/// How a call ended.
enum End {
    Reached(Hop),
    Failed(Hop, HopFailure),
    /// It failed, and the sentence says what is known about the place.
    FailedSomewhere(HopFailure, &'static str),
    /// The application has ended its connection within a response.
    Cut(Hop),
    Unknown(&'static str),
}

struct Case<'a> {
    way: &'a Way,
    call: &'a CallPath,
    seen: &'a Observation,
    /// The stations behind the endpoints that the client used.
    stations: Vec<&'a Station>,
    /// Whether the prediction has each of those endpoints. It lists only the first hundred.
    knows_endpoints: bool,
}

/// The hop that all of these are, with only the details that they share.
fn common(hops: impl IntoIterator<Item = Hop>) -> Option<Hop> {
    let mut hops = hops.into_iter();
    let first = hops.next()?;
    hops.try_fold(first, |all, hop| {
        (all.role == hop.role).then(|| Hop {
            role: all.role,
            name: all.name.filter(|name| Some(name) == hop.name.as_ref()),
            zone: all.zone.filter(|zone| Some(zone) == hop.zone.as_ref()),
            address: all.address.filter(|at| Some(at) == hop.address.as_ref()),
        })
    })
}

fn any(role: HopRole) -> Hop {
    Hop {
        role,
        name: None,
        zone: None,
        address: None,
    }
}

fn application(sidecar: &Hop) -> Hop {
    match sidecar.role {
        Application => sidecar.clone(),
        ServerSidecar => Hop {
            role: Application,
            address: None,
            ..sidecar.clone()
        },
        _ => any(Application),
    }
}

/// Whether a call to an endpoint of the client can pass a station.
fn leads_to(endpoint: &Hop, station: &Hop) -> bool {
    match endpoint.role {
        Egress if station.role > Egress => true,
        Ingress if station.role > Ingress => endpoint.zone == station.zone,
        role => {
            role == station.role
                && endpoint.zone == station.zone
                && (endpoint.name.is_none() || endpoint.name == station.name)
        }
    }
}

/// Explains what a sidecar has observed, with the counters of the proxies behind it.
pub fn diagnose(way: &Way, call: &CallPath, seen: &Observation) -> Diagnosis {
    let way = &way.with_resolved_endpoints(&seen.counts);
    let endpoints = seen.counts.endpoints.keys();
    let used: Vec<&Hop> = endpoints
        .filter_map(|address| way.addresses.get(&address.to_string()))
        .collect();
    let is_on_way = |station: &&Station| used.iter().any(|hop| leads_to(hop, &station.hop));
    let case = Case {
        way,
        call,
        seen,
        knows_endpoints: used.len() == seen.counts.endpoints.len(),
        stations: way.stations.iter().filter(is_on_way).collect(),
    };
    let (outcome, hop, cause, summary) = match case.with_body(case.end()) {
        End::Reached(hop) => {
            let summary = format!("The call reached {}.", wording::name(&hop));
            (SendOutcome::Reached, Some(hop), None, summary)
        }
        End::Failed(hop, cause) => {
            let entrance = hop.address.as_ref().and_then(|it| way.entrances.get(it));
            let summary = match entrance {
                Some(entrance) => wording::tunnel_failure(entrance, &hop),
                None => wording::failure(&hop, cause, call),
            };
            (SendOutcome::Failed, Some(hop), Some(cause), summary)
        }
        End::Cut(hop) => {
            let summary = format!("{} cut its response short.", wording::subject(&hop));
            (
                SendOutcome::Failed,
                Some(hop),
                Some(ConnectionClosed),
                summary,
            )
        }
        End::FailedSomewhere(cause, text) => (SendOutcome::Failed, None, Some(cause), text.into()),
        End::Unknown(text) => (SendOutcome::Unknown, None, None, text.into()),
    };
    Diagnosis {
        evidence: case.evidence(hop.as_ref(), cause),
        unknown: case.doubts(hop.as_ref(), cause),
        difference: wording::difference(call, outcome, hop.as_ref(), cause),
        outcome,
        hop,
        cause,
        summary,
    }
}

impl Case<'_> {
    fn end(&self) -> End {
        let client = |cause| End::Failed(self.way.client.clone(), cause);
        let (status, reply) = match self.seen.answer {
            Answer::Response {
                status,
                is_forwarded: true,
                reply,
            } => return self.forwarded(status, reply),
            Answer::Response { status, reply, .. } => (status, reply),
            Answer::Closed => return self.without_reason(),
            Answer::Open => return self.open(),
            Answer::Nothing => return self.late(false),
        };
        match reply {
            Some(EnvoyReply::NoHealthyUpstream) => self.no_endpoint(),
            Some(EnvoyReply::Timeout) => self.late(true),
            Some(EnvoyReply::Overflow) => client(CircuitBreaker),
            Some(EnvoyReply::RateLimited) => client(RateLimit),
            Some(EnvoyReply::Fault) => client(FaultInjection),
            Some(EnvoyReply::Denied) => client(Denied),
            Some(EnvoyReply::Refused) => self.at_endpoint(ConnectionRefused),
            Some(EnvoyReply::Unreachable) => self.at_endpoint(ConnectionFailed),
            Some(EnvoyReply::ConnectTimeout) => self.not_connected(Silent),
            Some(EnvoyReply::Certificate) => self.not_connected(Tls),
            // Newer Envoys leave the reason of a failed connection out of their text.
            Some(EnvoyReply::ConnectFailure) if self.seen.counts.rejected_certificates > 0 => {
                self.not_connected(Tls)
            }
            Some(EnvoyReply::NotTls | EnvoyReply::ConnectFailure) => {
                self.not_connected(ConnectionFailed)
            }
            Some(EnvoyReply::Reset) => self.closed(),
            // The answer to HEAD has no text.
            None if status == 504 => self.late(true),
            None if status == 503 => self.without_reason(),
            None if self.is_answered_locally() => client(ProxyAnswer),
            // A policy has removed Envoy's mark.
            None => self.forwarded(status, None),
        }
    }

    /// A response whose body does not arrive has not reached its client, whatever its status.
    fn with_body(&self, end: End) -> End {
        match (end, self.seen.body) {
            (End::Reached(_), Some(BodyEnd::Cut)) => self.cut(),
            (End::Reached(_), Some(BodyEnd::Stalled)) => {
                End::Unknown("The response began, but the rest of its body did not come in time.")
            }
            (end, _) => end,
        }
    }

    fn cut(&self) -> End {
        let closing = match self.last_role() {
            Application => self.first_hop().filter(|_| self.seen.counts.resets > 0),
            last => self.counting(last, |counts| counts.resets > 0),
        };

        match closing {
            Some(hop) => End::Cut(application(&hop)),
            None => End::FailedSomewhere(
                ConnectionClosed,
                "The response was cut before its end, and no counter says by whom.",
            ),
        }
    }

    fn is_answered_locally(&self) -> bool {
        let route = self.call.route.as_ref();
        self.seen.counts.requests == 0 || route.is_some_and(|route| route.response.is_some())
    }

    fn of_role(&self, role: HopRole) -> impl Iterator<Item = &Station> {
        let all = self.stations.iter().copied();
        all.filter(move |station| station.hop.role == role)
    }

    /// Whether the way has proxies of this role, and all of them were read.
    fn is_read(&self, role: HopRole) -> bool {
        self.knows_endpoints
            && self.of_role(role).next().is_some()
            && self.of_role(role).all(|s| s.counts.is_some())
    }

    /// The proxies of a role whose counters fit.
    fn counting(&self, role: HopRole, fits: impl Fn(&Counts) -> bool) -> Option<Hop> {
        let fitting = self
            .of_role(role)
            .filter(|s| s.counts.as_ref().is_some_and(&fits));
        common(fitting.map(|station| station.hop.clone()))
    }

    /// The same, or any proxy of the role if one that was not read may fit too.
    fn among(&self, role: HopRole, fits: impl Fn(&Counts) -> bool) -> Hop {
        let possible = self
            .of_role(role)
            .filter(|s| s.counts.as_ref().is_none_or(&fits));
        let behind_ingress = || Hop {
            zone: self
                .first_hop()
                .and_then(|hop| hop.zone)
                .filter(|_| role > Ingress),
            ..any(role)
        };
        let hop = common(possible.map(|station| station.hop.clone()));
        hop.filter(|_| self.knows_endpoints)
            .unwrap_or_else(behind_ingress)
    }

    /// The endpoints of a proxy whose counters fit. It is `None` if one of them is not known.
    fn dialled(&self, counts: &Counts, fits: impl Fn(&EndpointCounts) -> bool) -> Option<Hop> {
        let fitting = counts.endpoints.iter().filter(|(_, counts)| fits(counts));
        let hops =
            fitting.map(|(address, _)| self.way.addresses.get(&address.to_string()).cloned());
        common(hops.collect::<Option<Vec<Hop>>>()?)
    }

    fn first_hop(&self) -> Option<Hop> {
        self.dialled(&self.seen.counts, |_| true)
    }

    /// The endpoint to which the client could not connect.
    fn failed_endpoint(&self) -> Option<Hop> {
        self.dialled(&self.seen.counts, |counts| counts.failed_connections > 0)
            .or_else(|| self.first_hop())
    }

    /// The role of the proxy that ends the client's TLS and calls the application.
    fn last_role(&self) -> HopRole {
        match self.first_hop() {
            Some(hop) if hop.role == Application => Application,
            _ if self.way.is_external => Egress,
            _ => ServerSidecar,
        }
    }

    fn at_endpoint(&self, cause: HopFailure) -> End {
        match self.failed_endpoint() {
            Some(hop) => End::Failed(hop, cause),
            None => End::FailedSomewhere(
                cause,
                "The client's sidecar could not connect to its endpoint.",
            ),
        }
    }

    fn no_endpoint(&self) -> End {
        match &self.way.missing {
            Some(hop) => End::Failed(hop.clone(), Missing),
            None => End::Failed(self.way.client.clone(), NoHealthyEndpoint),
        }
    }

    /// The failures that a proxy behind the client has counted.
    fn failures(&self, station: &Station, counts: &Counts) -> Vec<(Hop, HopFailure)> {
        let own = [
            (counts.denied > 0, Denied),
            (counts.rejected_certificates > 0, Tls),
            (counts.no_endpoint > 0, NoHealthyEndpoint),
            (counts.overflows > 0, CircuitBreaker),
            (counts.rate_limited > 0, RateLimit),
            // The probes of a load balancer match no chain either.
            (counts.unmatched > 0 && counts.is_idle(), NoRoute),
        ];
        let counted = own.into_iter().filter(|(has_risen, _)| *has_risen);
        let mut all: Vec<_> = counted
            .map(|(_, cause)| (station.hop.clone(), cause))
            .collect();
        if counts.failed_connections > 0 {
            let next = match station.hop.role {
                role if role == self.last_role() => application(&station.hop),
                role => self
                    .dialled(counts, |counts| counts.failed_connections > 0)
                    .unwrap_or_else(|| {
                        any(if role == Egress {
                            Ingress
                        } else {
                            ServerSidecar
                        })
                    }),
            };
            let is_silent = counts.connect_timeouts > 0;
            all.push((next, if is_silent { Silent } else { ConnectionFailed }));
        }
        all
    }

    /// The failure that the proxies behind the client have counted, among the `possible` ones.
    fn counted_failure(&self, possible: impl Fn(HopFailure) -> bool) -> Option<End> {
        let read = self
            .stations
            .iter()
            .filter_map(|s| Some((*s, s.counts.as_ref()?)));
        let all: Vec<(Hop, HopFailure)> = read
            .flat_map(|(station, counts)| self.failures(station, counts))
            .filter(|(_, cause)| possible(*cause))
            .collect();
        let cause = all.first()?.1;
        let is_one_cause = all.iter().all(|(_, other)| *other == cause);
        let hop = common(all.into_iter().map(|(hop, _)| hop));
        Some(match hop.filter(|_| is_one_cause) {
            Some(hop) => End::Failed(hop, cause),
            None => End::FailedSomewhere(
                ConnectionClosed,
                "The call failed behind the client's sidecar. The proxies counted several kinds \
                 of failure meanwhile, and any of them may be this call's.",
            ),
        })
    }

    /// The first hop at which the call has certainly not arrived, if the one before passed it on.
    fn never_reached(&self) -> Option<Hop> {
        let first = self.failed_endpoint()?;
        let roles = [Egress, Ingress, ServerSidecar].into_iter();
        for role in roles.filter(|role| (first.role..=self.last_role()).contains(role)) {
            if !self.is_read(role) {
                return None;
            }
            if self.counting(role, |counts| !counts.is_idle()).is_none() {
                return Some(if role == first.role {
                    first
                } else {
                    self.among(role, |_| true)
                });
            }
        }
        None
    }

    /// The client's connection failed. Its TLS handshake is with the last proxy, so the failure may
    /// lie behind the zone proxy that it dialled.
    fn not_connected(&self, cause: HopFailure) -> End {
        let Some(first) = self
            .failed_endpoint()
            .filter(|hop| hop.role < self.last_role())
        else {
            return self.at_endpoint(cause);
        };
        if let Some(end) = self.counted_failure(|counted| (counted == Silent) == (cause == Silent))
        {
            return end;
        }
        match self.never_reached() {
            // Whatever has answered with TLS at that address is another program.
            Some(hop) if hop.role < self.last_role() || cause != Tls => End::Failed(hop, cause),
            _ if cause == Tls => End::Failed(self.among(self.last_role(), |_| true), Tls),
            _ if !self.is_read(first.role) => End::Failed(first, cause),
            _ => End::FailedSomewhere(
                cause,
                "The client's connection through the zone proxies failed, and no counter says \
                 where.",
            ),
        }
    }

    /// An established connection was closed.
    fn closed(&self) -> End {
        if let Some(end) = self.counted_failure(|_| true) {
            return end;
        }
        if let Some(hop) = self.never_reached() {
            return End::Failed(hop, ConnectionClosed);
        }
        let last = self.last_role();
        let has_passed = self.counting(last, |counts| counts.requests > 0);
        match has_passed.filter(|_| self.is_read(last) && !self.seen.is_http) {
            Some(hop) => End::Failed(application(&hop), ConnectionClosed),
            None if last == Application => self.at_endpoint(ConnectionClosed),
            None if self.call.verdict == Verdict::Denied && !self.is_read(last) => {
                End::FailedSomewhere(
                    ConnectionClosed,
                    "The connection was closed behind the client's sidecar. The configuration \
                     denies the call, but the counters that would confirm that were not read.",
                )
            }
            None => End::FailedSomewhere(
                ConnectionClosed,
                "The connection was closed behind the client's sidecar, and no counter says by \
                 whom.",
            ),
        }
    }

    /// The client's sidecar has ended the call without a text, as it does for TCP.
    fn without_reason(&self) -> End {
        let counts = &self.seen.counts;
        if counts.requests > 0 {
            self.closed()
        } else if counts.connect_timeouts > 0 {
            self.not_connected(Silent)
        } else if counts.rejected_certificates > 0 {
            self.not_connected(Tls)
        } else if counts.failed_connections > 0 {
            self.not_connected(ConnectionFailed)
        } else if counts.no_endpoint > 0 {
            self.no_endpoint()
        } else if counts.overflows > 0 {
            End::Failed(self.way.client.clone(), CircuitBreaker)
        } else {
            End::Failed(self.way.client.clone(), NoRoute)
        }
    }

    /// No answer came until a timeout of the client's sidecar, or else until the order's.
    fn late(&self, is_timeout: bool) -> End {
        let counts = &self.seen.counts;
        let has_waited = self.seen.milliseconds >= SILENCE_MILLISECONDS;
        if counts.requests == 0 && counts.connect_timeouts > 0 {
            return self.not_connected(Silent);
        }
        if counts.requests == 0 && counts.failed_connections > 0 {
            return self.not_connected(ConnectionFailed);
        }
        if counts.requests == 0 && counts.connections > 0 && has_waited {
            return self.not_connected(Silent);
        }
        // A connection that was open before may lead nowhere by now.
        if let Some(hop) = self.never_reached().filter(|_| has_waited) {
            return End::Failed(hop, Silent);
        }
        if is_timeout {
            return End::Failed(self.way.client.clone(), Timeout);
        }
        End::Unknown("No answer came in time, and no timeout of the mesh had run out yet.")
    }

    /// A TCP connection stayed open. The last proxy applies its permissions only to the first byte,
    /// or to the end of the stream.
    fn open(&self) -> End {
        let last = self.last_role();
        if let Some(hop) = self.first_hop().filter(|_| last == Application) {
            return End::Reached(hop);
        }
        let denying = self.counting(last, |counts| counts.denied > 0);
        let is_allowed = self.counting(last, |counts| counts.allowed > 0).is_some();
        let connected = self.counting(last, |counts| counts.requests > 0);
        match (denying, connected) {
            _ if !self.is_read(last) => End::Unknown(
                "The connection stayed open. Only the counters of the server's proxy say whether \
                 the client is allowed, and they were not read.",
            ),
            (Some(hop), _) if !is_allowed => End::Failed(hop, Denied),
            (Some(_), _) => End::Unknown(
                "The connection stayed open. The server's proxy allowed and denied connections \
                 meanwhile, and this one may be either.",
            ),
            (None, Some(hop)) => End::Reached(application(&hop)),
            (None, None) => self.counted_failure(|_| true).unwrap_or(End::Unknown(
                "The connection stayed open, but the server's proxy has not connected to the \
                 application.",
            )),
        }
    }

    /// The response came from the last proxy, or through it.
    fn forwarded(&self, status: u16, reply: Option<EnvoyReply>) -> End {
        let last = self.last_role();
        let of_application = |hop: &Hop| match status {
            500.. => End::Failed(application(hop), ErrorStatus),
            _ => End::Reached(application(hop)),
        };
        if last == Application {
            return of_application(&self.first_hop().unwrap_or(any(Application)));
        }
        let by_proxy = |cause, fits: fn(&Counts) -> bool| (false, cause, fits);
        let behind_proxy = |cause, fits: fn(&Counts) -> bool| (true, cause, fits);
        let claim = reply.map(|reply| match reply {
            EnvoyReply::Denied => by_proxy(Denied, |c| c.denied > 0),
            EnvoyReply::RateLimited => by_proxy(RateLimit, |c| c.rate_limited > 0),
            EnvoyReply::Overflow => by_proxy(CircuitBreaker, |c| c.overflows > 0),
            EnvoyReply::NoHealthyUpstream => by_proxy(NoHealthyEndpoint, |c| c.no_endpoint > 0),
            EnvoyReply::Fault => by_proxy(FaultInjection, |_| true),
            EnvoyReply::Timeout => by_proxy(Timeout, |c| c.requests > 0),
            EnvoyReply::Reset => behind_proxy(ConnectionClosed, |c| c.requests > 0),
            EnvoyReply::Refused => behind_proxy(ConnectionRefused, |c| c.failed_connections > 0),
            EnvoyReply::ConnectTimeout => behind_proxy(Silent, |c| c.connect_timeouts > 0),
            EnvoyReply::Certificate | EnvoyReply::NotTls => {
                behind_proxy(Tls, |c| c.failed_connections > 0)
            }
            EnvoyReply::Unreachable | EnvoyReply::ConnectFailure => {
                behind_proxy(ConnectionFailed, |c| c.failed_connections > 0)
            }
        });
        // An application may pass on what its own sidecar told it. The counters then lack it.
        if let Some((is_behind, cause, fits)) = claim
            && (!self.is_read(last) || self.counting(last, fits).is_some())
        {
            let hop = self.among(last, fits);
            return End::Failed(if is_behind { application(&hop) } else { hop }, cause);
        }
        if self.is_read(last) && self.counting(last, |c| c.requests > 0).is_none() {
            let own_answer = || End::Failed(self.among(last, |_| true), ProxyAnswer);
            return self.counted_failure(|_| true).unwrap_or_else(own_answer);
        }
        let may_be_rejected = |c: &Counts| c.denied > 0 || c.rate_limited > 0;
        if matches!(status, 401 | 403 | 429)
            && (!self.is_read(last) || self.counting(last, may_be_rejected).is_some())
        {
            return End::Unknown(
                "The server rejected the request. The counters do not say whether its sidecar or \
                 its application did.",
            );
        }
        let answering = match status {
            500.. => self.among(last, |c| c.server_errors > 0),
            _ => self.among(last, |c| c.requests > c.server_errors),
        };
        of_application(&answering)
    }

    fn answer(&self) -> String {
        match self.seen.answer {
            Answer::Response {
                status,
                is_forwarded,
                reply,
            } => {
                let verb = if is_forwarded { "received" } else { "answered" };
                let text =
                    reply.map(|reply| format!(" with Envoy's text for \"{}\"", reply.words()));
                format!(
                    "The client's sidecar {verb} {status}{}.",
                    text.unwrap_or_default()
                )
            }
            Answer::Closed => "The client's sidecar closed the connection.".to_owned(),
            Answer::Open => "The client's sidecar kept the connection open.".to_owned(),
            Answer::Nothing => "The client's sidecar gave no answer.".to_owned(),
        }
    }

    fn evidence(&self, hop: Option<&Hop>, cause: Option<HopFailure>) -> Vec<String> {
        let counts = &self.seen.counts;
        let mut all = vec![self.answer(), wording::counted(&self.way.client, counts)];
        let mut endpoints = Vec::from_iter(&counts.endpoints);
        endpoints.sort_by_key(|(_, counts)| counts.failed_connections == 0 && counts.errors == 0);
        for (address, counts) in endpoints.into_iter().take(MAX_LISTED) {
            let address = address.to_string();
            let place = self.way.addresses.get(&address).map(wording::name);
            all.push(wording::endpoint(&place.unwrap_or(address), counts));
        }
        for station in &self.stations {
            all.extend(
                station
                    .counts
                    .iter()
                    .map(|counts| wording::counted(&station.hop, counts)),
            );
            let is_blamed = hop.is_some_and(|hop| hop.address == station.hop.address);
            if let Some(own) = station.listens_on.as_ref().filter(|_| is_blamed) {
                let subject = wording::subject(&station.hop);
                all.push(format!(
                    "{subject} advertises that address, and listens on {own}."
                ));
            }
        }
        if matches!(cause, Some(Missing | NoHealthyEndpoint)) && counts.no_endpoint > 0 {
            let members = counts.members;
            all.push(format!(
                "The client's sidecar knows {members} endpoints of the service."
            ));
        }
        all
    }

    fn doubts(&self, hop: Option<&Hop>, cause: Option<HopFailure>) -> Vec<String> {
        let mut all = Vec::new();
        let has_unread = self.stations.iter().any(|station| station.counts.is_none());
        if has_unread || self.first_hop().is_some_and(|hop| hop.role <= Ingress) {
            all.extend(self.way.unread.iter().cloned());
        }
        let last = self.last_role();
        let role = hop.map(|hop| hop.role);
        let is_unread_zone_proxy =
            role.is_some_and(|role| (Egress..last).contains(&role) && !self.is_read(role));
        let doubt = match cause {
            Some(Silent | ConnectionFailed) if is_unread_zone_proxy => Some(
                "The connection includes the TLS handshake with the server, so a failure behind \
                 this zone proxy looks the same.",
            ),
            Some(Timeout) if role == Some(ClientSidecar) && !self.is_read(last) => {
                Some("It is not known whether the request reached the application.")
            }
            Some(ErrorStatus) if last != Application && !self.is_read(last) => {
                Some("The status is not confirmed by the counters of the server's proxy.")
            }
            _ => None,
        };
        all.extend(doubt.map(str::to_owned));
        if self.seen.body == Some(BodyEnd::Unread) {
            all.push("The response is large or a stream, so its end was not read.".to_owned());
        }
        if self.seen.is_transparent {
            let text = "The call entered Envoy directly, so it has not tested the client's DNS \
                        and firewall rules.";
            all.push(text.to_owned());
        }
        all
    }
}
