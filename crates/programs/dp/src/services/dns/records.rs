//! The names of the mesh, and what a question gets. Pure.

use hickory_proto::{
    op::{Edns, Message, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata::SOA},
};
use serde::Deserialize;
use std::{collections::HashMap, net::IpAddr};

/// Length of a message's header, in bytes.
pub const HEADER: usize = 12;
/// Largest datagram that clients are invited to send.
const PAYLOAD: u16 = 1232;

/// `/dns` of the dynamic configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Published")]
pub struct Records {
    addresses: HashMap<String, Vec<IpAddr>>,
    ttl: u32,
}

#[derive(Deserialize)]
struct Published {
    records: Option<Vec<PublishedName>>,
    #[serde(default)]
    ttl: u32,
}

#[derive(Deserialize)]
struct PublishedName {
    name: String,
    ips: Option<Vec<IpAddr>>,
}

fn key(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

impl From<Published> for Records {
    fn from(published: Published) -> Records {
        let mut addresses: HashMap<String, Vec<IpAddr>> = HashMap::new();
        for record in published.records.into_iter().flatten() {
            addresses
                .entry(key(&record.name))
                .or_default()
                .extend(record.ips.into_iter().flatten());
        }
        Records {
            addresses,
            ttl: published.ttl,
        }
    }
}

/// Whether bytes begin as a question does. Nothing else is answered: two servers would answer each
/// other for ever.
pub fn is_question(bytes: &[u8]) -> bool {
    bytes.len() >= HEADER && bytes[2] & 0x80 == 0
}

/// A response without records. It copies the query's RD and CD bits (RFC 4035) and its DO bit (RFC
/// 3225).
pub fn reply(question: &Message, code: ResponseCode) -> Message {
    let mut answer = Message::error_msg(question.id, question.op_code, code);
    answer.metadata.recursion_desired = question.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.metadata.checking_disabled = question.checking_disabled;
    answer.add_queries(question.queries.first().cloned());

    if let Some(theirs) = &question.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD)
            .set_dnssec_ok(theirs.flags().dnssec_ok);
        answer.set_edns(edns);
    }
    answer
}

/// FORMERR for a query that cannot be parsed: its own header with the ID, the opcode and the RD and
/// CD bits, and no sections.
pub fn format_error(query: &[u8]) -> Option<Vec<u8>> {
    const QR: u8 = 0x80;
    const OPCODE_AND_RD: u8 = 0x79;
    const RA: u8 = 0x80;
    const CD: u8 = 0x10;
    let [id_high, id_low, first, second] = *query.first_chunk()?;
    let mut header = vec![
        id_high,
        id_low,
        QR | (first & OPCODE_AND_RD),
        RA | (second & CD) | ResponseCode::FormErr.low(),
    ];
    header.resize(HEADER, 0);
    Some(header)
}

/// BADVERS for a query with an EDNS version other than 0 (RFC 6891).
pub fn unsupported_version(question: &Message) -> Option<Vec<u8>> {
    question.edns.as_ref().filter(|edns| edns.version() != 0)?;
    reply(question, ResponseCode::BADVERS).to_vec().ok()
}

/// SERVFAIL for the usual names of a mesh, while there are no records: clients would remember the
/// NXDOMAIN of another server.
pub fn not_yet(question: &Message) -> Option<Vec<u8>> {
    is_in_mesh_domain(question.queries.first()?)
        .then(|| reply(question, ResponseCode::ServFail).to_vec().ok())?
}

/// No other server knows the names in these domains.
pub fn is_in_mesh_domain(query: &Query) -> bool {
    let name = key(&query.name().to_ascii());
    name.ends_with(".mesh") || name.ends_with(".mesh.local")
}

/// Whether the mesh owns the records that are asked for, if it has addresses for the name. Outside
/// its own domains it replaces only the addresses, so a real domain keeps its MX and TXT records.
pub fn is_owned(question: &Message) -> bool {
    question.queries.first().is_some_and(|query| {
        matches!(
            query.query_type(),
            RecordType::A | RecordType::AAAA | RecordType::ANY
        ) || is_in_mesh_domain(query)
    })
}

/// The name of an A query. A lookup has one of those, and may have an AAAA query beside it.
pub fn name_of_lookup(question: &Message) -> Option<String> {
    let query = question
        .queries
        .first()
        .filter(|it| it.query_type() == RecordType::A)?;
    Some(key(&query.name().to_ascii())).filter(|name| name.len() <= usize::from(u8::MAX))
}

/// Whether a response has any error code.
pub fn is_failure(response: &[u8]) -> bool {
    response.get(3).is_some_and(|flags| flags & 0x0f != 0)
}

/// Whether a response is NXDOMAIN.
pub fn denies_name(response: &[u8]) -> bool {
    response
        .get(3)
        .is_some_and(|flags| flags & 0x0f == ResponseCode::NXDomain.low())
}

impl Records {
    /// Each name is served as a zone of its own: it may lie in any domain, and this server has no
    /// authority over the rest of that domain.
    fn soa(&self, name: &Name) -> Record {
        let data = SOA::new(name.clone(), Name::root(), 1, 3600, 600, 86400, self.ttl);
        Record::from_rdata(name.clone(), self.ttl, RData::SOA(data))
    }

    /// All addresses of the name that is asked for; `None` when it is not the mesh's.
    /// `in_catalogue` resolves the names that the document leaves to the catalogue.
    pub fn addresses(
        &self,
        question: &Message,
        in_catalogue: impl Fn(&str) -> Vec<IpAddr>,
    ) -> Option<Vec<IpAddr>> {
        let [query] = &question.queries[..] else {
            return None;
        };
        if question.op_code != OpCode::Query || query.query_class() != DNSClass::IN {
            return None;
        }
        let name = key(&query.name().to_ascii());
        let find = |name: &str| {
            let listed = in_catalogue(name);
            let published = self.addresses.get(name);
            if listed.is_empty() {
                return published.cloned();
            }
            let mut all = listed;
            all.extend(published.into_iter().flatten());
            // This is the order of the control plane, which puts mapped addresses last.
            all.sort_by_key(|ip| (ip.to_canonical() != *ip, *ip));
            all.dedup();
            Some(all)
        };
        find(&name).or_else(|| {
            name.match_indices('.')
                .find_map(|(at, _)| find(&format!("*{}", &name[at..])))
        })
    }

    /// The answer with these addresses, in at most `room` bytes.
    pub fn answer(&self, question: &Message, addresses: &[IpAddr], room: u16) -> Option<Vec<u8>> {
        let query = question.queries.first()?;
        let data = addresses
            .iter()
            .filter_map(|ip| match (*ip, query.query_type()) {
                (IpAddr::V4(ip), RecordType::A | RecordType::ANY) => Some(RData::A(ip.into())),
                (IpAddr::V6(ip), RecordType::AAAA | RecordType::ANY) => {
                    Some(RData::AAAA(ip.into()))
                }
                _ => None,
            });
        let mut answer = reply(question, ResponseCode::NoError);
        answer.metadata.authoritative = true;
        answer
            .add_answers(data.map(|data| Record::from_rdata(query.name().clone(), self.ttl, data)));
        if query.query_type() == RecordType::SOA {
            answer.add_answer(self.soa(query.name()));
        } else if answer.answers.is_empty() {
            // Without an SOA record, resolvers do not cache a NODATA answer (RFC 2308).
            answer.add_authority(self.soa(query.name()));
        }
        answer
            .to_vec()
            .ok()
            .filter(|bytes| bytes.len() <= usize::from(room))
            .or_else(|| answer.truncate().to_vec().ok())
    }
}
