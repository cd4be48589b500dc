//! Generated names that the company's name servers have too, such as `db.corp.example`.
//!
//! Such a name also leads to the other ports of its machine, which a virtual IP lacks. So the
//! client gets the company's answer if that has a listed address of the very service that has the
//! name. It also gets it while that service is vacant, because the virtual IP then leads nowhere.
//!
//! A and AAAA are decided together, because a client may use either. A family without a listed
//! address is left out, because its calls would be plain text.

use super::records::reply;
use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, Record, RecordType},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// A name that has got its virtual IP is not forwarded again for this long. The company's addresses
/// are never cached, because a failover may change them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// It then waits only this long, so that it still resolves while the name servers are down.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// An unchanged answer is still passed on for this long after its reason has gone. The endpoint
/// and the listed address of a machine that joins or leaves do not arrive together.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// A wildcard has any number of names.
const MAX_NAMES: usize = 1024;

/// What the name servers have last said of a name.
#[derive(Clone)]
struct NameVerdict {
    addresses: BTreeSet<IpAddr>,
    /// The client has got them, and not the virtual IP.
    is_passed_on: bool,
    at: Instant,
}

#[derive(Default)]
pub struct CompanyNames {
    verdicts: Mutex<HashMap<Name, NameVerdict>>,
}

/// Returns `None` unless the name servers have said what the name has.
fn decode(answer: Option<&[u8]>) -> Option<Message> {
    let is_certain =
        |it: &Message| [ResponseCode::NoError, ResponseCode::NXDomain].contains(&it.response_code);
    Message::from_vec(answer?).ok().filter(is_certain)
}

fn address_in(record: &Record) -> Option<IpAddr> {
    record.data.ip_addr()
}

/// The same question for the other address family.
fn other_question(question: &Message, query: &Query) -> Option<Vec<u8>> {
    let kind = match query.query_type() {
        RecordType::A => RecordType::AAAA,
        _ => RecordType::A,
    };
    let mut other = question.clone();
    other.queries = vec![Query::query(query.name().clone(), kind)];
    other.to_vec().ok()
}

impl CompanyNames {
    /// Returns the company's answer to a question for addresses, or `None` if the virtual IP is
    /// due. `bytes` are the encoded `question`, and `forward` asks the name servers.
    pub async fn answer<Forwarded: Future<Output = Option<Vec<u8>>>>(
        &self,
        question: &Message,
        bytes: &[u8],
        forward: impl Fn(Vec<u8>) -> Forwarded,
        is_instance: impl Fn(IpAddr) -> bool,
        is_vacant: impl Fn() -> bool,
    ) -> Option<Vec<u8>> {
        let query = question.queries.first()?;
        let is_due = |addresses: &BTreeSet<IpAddr>| {
            addresses.iter().copied().any(&is_instance) || (!addresses.is_empty() && is_vacant())
        };

        let verdict = self.verdicts.lock().get(query.name()).cloned();
        let other = other_question(question, query)?;
        let both = async { tokio::join!(forward(bytes.to_vec()), forward(other)) };
        let (answer, other) = match &verdict {
            Some(last) if !last.is_passed_on && !is_due(&last.addresses) => {
                if last.at.elapsed() < RECHECK_INTERVAL {
                    return None;
                }
                timeout(RECHECK_TIMEOUT, both).await.unwrap_or_default()
            }
            _ => both.await,
        };

        let decoded = decode(answer.as_deref());
        let other = decode(other.as_deref());
        let records = decoded.iter().chain(&other).flat_map(|it| &it.answers);
        let addresses = BTreeSet::from_iter(records.filter_map(address_in));

        // The client gets the failure that it would get without a mesh.
        let passed_on = verdict.filter(|last| last.is_passed_on);
        let has_failed = addresses.is_empty() && (decoded.is_none() || other.is_none());
        if has_failed && passed_on.is_some() {
            return reply(question, ResponseCode::ServFail).to_vec().ok();
        }

        let is_passed_on = is_due(&addresses);
        let is_in_grace = passed_on
            .is_some_and(|last| last.addresses == addresses && last.at.elapsed() < GRACE_PERIOD);
        if is_passed_on || !is_in_grace {
            let verdict = NameVerdict {
                addresses: addresses.clone(),
                is_passed_on,
                at: Instant::now(),
            };
            self.note(query.name(), verdict);
        }
        if !is_passed_on && !is_in_grace {
            tracing::debug!(name = %query.name(), "the name servers give no instance for a name");
            return None;
        }

        // Some name servers fail a question for a type that the name lacks.
        let asked = decoded.iter().flat_map(|it| &it.answers);
        let asked = Vec::from_iter(asked.filter_map(address_in));
        let has_only_other_family =
            !asked.iter().copied().any(&is_instance) && addresses.into_iter().any(&is_instance);
        if asked.is_empty() || has_only_other_family {
            return reply(question, ResponseCode::NoError).to_vec().ok();
        }
        answer
    }

    fn note(&self, name: &Name, verdict: NameVerdict) {
        let mut verdicts = self.verdicts.lock();
        if verdicts.len() >= MAX_NAMES && !verdicts.contains_key(name) {
            verdicts.clear();
        }
        verdicts.insert(name.clone(), verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::RData;
    use std::cell::Cell;

    const INSTANCE: &str = "10.0.0.2";

    /// A name server with these addresses for every name.
    struct TestServer {
        addresses: Vec<IpAddr>,
        is_down: bool,
        is_listed: bool,
        is_vacant: bool,
        questions: Cell<usize>,
        names: CompanyNames,
    }

    impl TestServer {
        fn with(addresses: &[&str]) -> TestServer {
            TestServer {
                addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
                is_down: false,
                is_listed: true,
                is_vacant: false,
                questions: Cell::new(0),
                names: CompanyNames::default(),
            }
        }

        fn respond(&self, bytes: &[u8]) -> Option<Vec<u8>> {
            self.questions.set(self.questions.get() + 1);
            let question = Message::from_vec(bytes).unwrap();
            let query = question.queries.first().unwrap();

            let mut answer = reply(&question, ResponseCode::NoError);
            for data in self.addresses.iter().map(|ip| RData::from(*ip)) {
                if data.record_type() == query.query_type() {
                    answer.add_answer(Record::from_rdata(query.name().clone(), 5, data));
                }
            }
            answer.to_vec().ok().filter(|_| !self.is_down)
        }

        /// The addresses that a client gets, each with its TTL, or the error.
        async fn ask(&self, kind: RecordType) -> Option<Vec<String>> {
            let name = Name::from_ascii("db.corp.example.").unwrap();
            let mut question = Message::query();
            question.add_query(Query::query(name, kind));
            let bytes = question.to_vec().unwrap();
            let forward = |bytes: Vec<u8>| std::future::ready(self.respond(&bytes));
            let is_instance = |ip: IpAddr| self.is_listed && ip.to_string() == INSTANCE;

            let answer = self
                .names
                .answer(&question, &bytes, forward, is_instance, || self.is_vacant);
            let answer = Message::from_vec(&answer.await?).unwrap();
            if answer.response_code != ResponseCode::NoError {
                return Some(vec![format!("{:?}", answer.response_code)]);
            }
            let records = answer.answers.iter();
            Some(Vec::from_iter(
                records.map(|it| format!("{} {}", it.data, it.ttl)),
            ))
        }
    }

    #[tokio::test]
    async fn a_client_gets_all_addresses_of_a_family_that_has_an_instance() {
        let server = TestServer::with(&["10.0.0.1", INSTANCE, "fd00::2"]);

        assert_eq!(
            server.ask(RecordType::A).await.unwrap(),
            ["10.0.0.1 5", "10.0.0.2 5"]
        );
        assert_eq!(server.ask(RecordType::AAAA).await, Some(Vec::new()));
    }

    #[tokio::test]
    async fn a_cached_virtual_ip_ends_when_the_address_is_listed_or_the_service_is_vacant() {
        for is_vacant in [false, true] {
            let mut server = TestServer::with(&[INSTANCE]);
            server.is_listed = false;
            assert_eq!(server.ask(RecordType::A).await, None);

            server.is_listed = !is_vacant;
            server.is_vacant = is_vacant;

            assert_eq!(server.ask(RecordType::A).await.unwrap(), ["10.0.0.2 5"]);
        }
    }

    #[tokio::test]
    async fn a_vacant_service_keeps_a_name_that_the_company_lacks() {
        let mut server = TestServer::with(&[]);
        server.is_vacant = true;

        assert_eq!(server.ask(RecordType::A).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_outlasts_its_reason_only_for_the_grace_period() {
        let mut server = TestServer::with(&[INSTANCE]);
        assert!(server.ask(RecordType::A).await.is_some());
        server.is_listed = false;

        tokio::time::advance(GRACE_PERIOD / 2).await;
        assert!(server.ask(RecordType::A).await.is_some());

        tokio::time::advance(GRACE_PERIOD / 2).await;
        assert_eq!(server.ask(RecordType::A).await, None);
    }

    #[tokio::test]
    async fn a_failover_in_the_name_server_counts_at_once() {
        let mut server = TestServer::with(&[INSTANCE]);
        assert!(server.ask(RecordType::A).await.is_some());

        server.addresses.clear();

        assert_eq!(server.ask(RecordType::A).await, None);
    }

    #[tokio::test]
    async fn a_name_of_another_machine_gets_the_virtual_ip_and_is_forwarded_once() {
        let server = TestServer::with(&["10.0.0.1"]);

        assert_eq!(server.ask(RecordType::A).await, None);
        assert_eq!(server.ask(RecordType::AAAA).await, None);

        assert_eq!(server.questions.get(), 2);
    }

    #[tokio::test]
    async fn a_lost_answer_does_not_move_a_name_to_its_virtual_ip() {
        let mut server = TestServer::with(&[INSTANCE]);
        assert!(server.ask(RecordType::A).await.is_some());

        server.is_down = true;
        assert_eq!(server.ask(RecordType::A).await.unwrap(), ["ServFail"]);

        server.is_down = false;
        assert_eq!(server.ask(RecordType::A).await.unwrap(), ["10.0.0.2 5"]);
    }
}
