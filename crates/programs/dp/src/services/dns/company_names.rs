//! Generated names that the company's name servers have too, such as `db.corp.example`.
//!
//! Such a name also leads to the other ports of its machine, which a virtual IP lacks. So if the
//! name servers answer with listed addresses of the very service that has the name, the client gets
//! those, and its calls have mTLS by address. Their other addresses are left out, because a call to
//! them would be plain text. A and AAAA are decided together, because a client may use either.

use super::records::reply;
use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, Record, RecordType},
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};
use tokio::time::timeout;

/// A name that has got its virtual IP is not forwarded again for this long. The company's addresses
/// are never cached, because a failover may change them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// It then waits only this long, so that it still resolves while the name servers are down.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// A wildcard has any number of names.
const MAX_NAMES: usize = 1024;

/// What the name servers have last said of a name.
#[derive(Clone, Copy, PartialEq)]
enum NameVerdict {
    Instance,
    NoInstance { at: Instant },
}

#[derive(Default)]
pub struct CompanyNames {
    verdicts: Mutex<HashMap<Name, NameVerdict>>,
}

/// Returns `None` unless the name servers have said what the name has.
fn decode(answer: Option<&[u8]>) -> Option<Message> {
    let is_certain = |it: &Message| {
        [ResponseCode::NoError, ResponseCode::NXDomain].contains(&it.response_code())
    };
    Message::from_vec(answer?).ok().filter(is_certain)
}

fn address_in(record: &Record) -> Option<IpAddr> {
    record.data().ip_addr()
}

/// The same question for the other address family.
fn other_question(question: &Message, query: &Query) -> Option<Vec<u8>> {
    let kind = match query.query_type() {
        RecordType::A => RecordType::AAAA,
        _ => RecordType::A,
    };
    let mut other = question.clone();
    *other.queries_mut() = vec![Query::query(query.name().clone(), kind)];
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
    ) -> Option<Vec<u8>> {
        let query = question.query()?;
        let verdict = self.verdicts.lock().get(query.name()).copied();
        let other = other_question(question, query)?;
        let both = async { tokio::join!(forward(bytes.to_vec()), forward(other)) };
        let (answer, other) = match verdict {
            Some(NameVerdict::NoInstance { at }) if at.elapsed() < RECHECK_INTERVAL => return None,
            Some(NameVerdict::NoInstance { .. }) => {
                timeout(RECHECK_TIMEOUT, both).await.unwrap_or_default()
            }
            Some(NameVerdict::Instance) | None => both.await,
        };

        let decoded = decode(answer.as_deref());
        let other = decode(other.as_deref());
        let records = decoded.iter().chain(&other).flat_map(Message::answers);
        let addresses = Vec::from_iter(records.filter_map(address_in));

        // The client gets the failure that it would get without a mesh.
        let has_failed = addresses.is_empty() && (decoded.is_none() || other.is_none());
        if has_failed && verdict == Some(NameVerdict::Instance) {
            return reply(question, ResponseCode::ServFail).to_vec().ok();
        }
        if !addresses.into_iter().any(&is_instance) {
            tracing::debug!(name = %query.name(), "the name servers give no instance for a name");
            self.note(query.name(), NameVerdict::NoInstance { at: Instant::now() });
            return None;
        }
        self.note(query.name(), NameVerdict::Instance);

        // Some name servers fail a question for a type that the name lacks.
        let Some(mut decoded) = decoded.filter(|it| !it.answers().is_empty()) else {
            return reply(question, ResponseCode::NoError).to_vec().ok();
        };
        let is_kept = |record: &Record| address_in(record).is_none_or(&is_instance);
        if decoded.answers().iter().all(is_kept) {
            return answer;
        }
        decoded.answers_mut().retain(is_kept);
        decoded.to_vec().ok()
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
        questions: Cell<usize>,
        names: CompanyNames,
    }

    impl TestServer {
        fn with(addresses: &[&str]) -> TestServer {
            TestServer {
                addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
                is_down: false,
                questions: Cell::new(0),
                names: CompanyNames::default(),
            }
        }

        fn respond(&self, bytes: &[u8]) -> Option<Vec<u8>> {
            self.questions.set(self.questions.get() + 1);
            let question = Message::from_vec(bytes).unwrap();
            let query = question.query().unwrap();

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
            let mut question = Message::new();
            question.add_query(Query::query(name, kind));
            let bytes = question.to_vec().unwrap();
            let forward = |bytes: Vec<u8>| std::future::ready(self.respond(&bytes));
            let is_instance = |ip: IpAddr| ip.to_string() == INSTANCE;

            let answer = self.names.answer(&question, &bytes, forward, is_instance);
            let answer = Message::from_vec(&answer.await?).unwrap();
            if answer.response_code() != ResponseCode::NoError {
                return Some(vec![format!("{:?}", answer.response_code())]);
            }
            let records = answer.answers().iter();
            Some(Vec::from_iter(
                records.map(|it| format!("{} {}", it.data(), it.ttl())),
            ))
        }
    }

    #[tokio::test]
    async fn a_client_gets_only_the_addresses_that_have_mtls() {
        let server = TestServer::with(&["10.0.0.1", INSTANCE, "fd00::2"]);

        assert_eq!(server.ask(RecordType::A).await.unwrap(), ["10.0.0.2 5"]);
        assert_eq!(server.ask(RecordType::AAAA).await, Some(Vec::new()));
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
