//! Sends one stream the listed addresses of its mesh.
//!
//! Each change of them concerns every proxy of the mesh, so they are in no snapshot. All streams
//! read the same pages, and the session says when a stream is to look at them again.

use crate::{
    machine::{Outgoing, Request, Update},
    resource::{Encoded, Resource, text_version, version_text},
    source::Session,
};
use ikada_first_use::listed::{ListedPages, PAGES_TYPE};
use std::{sync::Arc, task::Poll};
use tokio::sync::watch;

/// The most pages that a client may say that it has.
const MAX_CLAIMED_PAGES: usize = 64;

/// The newest pages of a mesh, or `None` until they are built. A stream sends them when it
/// subscribes, and then only after a notification.
pub type ListedFeed = watch::Receiver<Option<Arc<ListedPages>>>;

struct SentPages {
    nonce: u64,
    revision: u64,
}

pub(crate) struct ListedSubscription {
    /// Without it, the client is to have no pages.
    feed: Option<ListedFeed>,
    /// The name and version of each page that the client has, or has been sent.
    known: Vec<(Arc<str>, u64)>,
    is_due: bool,
    nonces: u64,
    unanswered: Option<SentPages>,
}

impl ListedSubscription {
    /// Takes the first request for the type.
    pub fn new(request: &Request, session: &impl Session) -> ListedSubscription {
        let mut known = Vec::new();
        if let Update::Difference { initial, .. } = &request.update {
            let claimed = initial.iter().take(MAX_CLAIMED_PAGES);
            known.extend(claimed.map(|(name, it)| (name.as_str().into(), text_version(it))));
        }

        ListedSubscription {
            feed: session.listed_addresses(),
            known,
            is_due: true,
            nonces: 0,
            unanswered: None,
        }
    }

    /// Takes a later request.
    pub fn on_request(&mut self, request: &Request, session: &impl Session) {
        let nonce = request.response_nonce.parse();
        let answered = self.unanswered.take_if(|sent| nonce == Ok(sent.nonce));
        if let Some(sent) = answered.filter(|_| request.error.is_none()) {
            session.on_listed_ack(sent.revision);
        }
    }

    async fn changed(&mut self) {
        if let Some(feed) = &mut self.feed
            && feed.changed().await.is_ok()
        {
            self.is_due = true;
        } else {
            std::future::pending().await
        }
    }

    /// The next response, which counts as sent. The first one is sent even if it is empty.
    pub fn next(&mut self, session: &impl Session) -> Option<Outgoing> {
        if !self.is_due || self.unanswered.is_some() || session.keeps_configuration() {
            return None;
        }
        self.is_due = false;
        let listed = match &mut self.feed {
            Some(feed) => feed.borrow_and_update().clone()?,
            None => Arc::default(),
        };

        let pages = listed.pages.iter();
        let current = pages.map(|page| (page.name().clone(), page.version()));
        let before = std::mem::replace(&mut self.known, current.collect());
        let resources = changed_pages(&listed, &before);
        let removed: Vec<_> = before
            .into_iter()
            .map(|(name, _)| name)
            .filter(|name| listed.pages.iter().all(|page| page.name() != name))
            .collect();
        if self.nonces > 0 && resources.is_empty() && removed.is_empty() {
            session.on_listed_ack(listed.revision);
            return None;
        }

        self.nonces += 1;
        self.unanswered = Some(SentPages {
            nonce: self.nonces,
            revision: listed.revision,
        });
        Some(Outgoing {
            type_url: PAGES_TYPE.into(),
            nonce: self.nonces,
            version: listed.revision,
            resources,
            removed,
        })
    }
}

/// A page that the client has in an earlier version gets only the changes since then.
fn changed_pages(listed: &ListedPages, known: &[(Arc<str>, u64)]) -> Vec<Arc<Encoded>> {
    let mut resources = Vec::new();
    for page in &listed.pages {
        let before = known.iter().find(|(name, _)| name == page.name());
        let before = before.map(|(_, version)| *version);
        if before == Some(page.version()) {
            continue;
        }

        let changes = before.and_then(|version| page.since(version));
        let resource = Resource {
            name: page.name().clone(),
            type_url: PAGES_TYPE,
            version: page.version(),
            body: changes.unwrap_or_else(|| page.whole().clone()),
        };
        resources.push(Encoded::marked(&resource, &version_text(page.version())));
    }
    resources
}

/// Waits for a notification, and forever without a subscription. The wait is boxed, so that it does
/// not enlarge the task of every other stream.
pub(crate) fn notified(
    subscription: &mut Option<Box<ListedSubscription>>,
) -> impl Future<Output = ()> {
    let mut changed = subscription.as_mut().map(|it| Box::pin(it.changed()));
    std::future::poll_fn(move |cx| match &mut changed {
        Some(changed) => changed.as_mut().poll(cx),
        None => Poll::Pending,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Snapshot;
    use ikada_first_use::catalogue::{Page, Row};
    use std::{
        pin::pin,
        sync::{
            Mutex,
            atomic::{AtomicBool, Ordering::Relaxed},
        },
        task::{Context, Waker},
    };

    #[derive(Default)]
    struct TestSession {
        feed: watch::Sender<Option<Arc<ListedPages>>>,
        keeps_configuration: AtomicBool,
        acked: Mutex<Vec<u64>>,
    }

    impl Session for TestSession {
        fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
            watch::channel(None).1
        }
        fn listed_addresses(&self) -> Option<ListedFeed> {
            Some(self.feed.subscribe())
        }
        fn keeps_configuration(&self) -> bool {
            self.keeps_configuration.load(Relaxed)
        }
        fn on_listed_ack(&self, revision: u64) {
            self.acked.lock().unwrap().push(revision);
        }
    }

    impl TestSession {
        /// Replaces the pages without a notification.
        fn set_page(&self, revision: u64, page: &Page) {
            let pages = vec![Arc::new(page.clone())];
            self.feed.send_if_modified(|current| {
                *current = Some(Arc::new(ListedPages { revision, pages }));
                false
            });
        }

        fn notify(&self, subscription: &mut ListedSubscription) {
            self.feed.send_modify(|_| {});
            let mut context = Context::from_waker(Waker::noop());
            assert!(pin!(subscription.changed()).poll(&mut context).is_ready());
        }
    }

    fn add_rows(page: &mut Page, numbers: std::ops::Range<u32>) {
        let row = |n: u32| Row {
            service: format!("10.0.0.1:{n}"),
            id: n.wrapping_mul(2_654_435_761).to_string(),
            value: Some("owner".into()),
        };
        page.change(numbers.map(row).collect()).unwrap();
    }

    fn page() -> Page {
        let mut page = Page::empty("listed/0");
        add_rows(&mut page, 0..500);
        page
    }

    fn request(nonce: &str, initial: &[(&str, u64)]) -> Request {
        let initial = initial.iter();
        Request {
            type_url: PAGES_TYPE.into(),
            response_nonce: nonce.to_owned(),
            error: None,
            update: Update::Difference {
                subscribe: Vec::new(),
                unsubscribe: Vec::new(),
                initial: initial
                    .map(|(name, version)| ((*name).to_owned(), version_text(*version)))
                    .collect(),
            },
        }
    }

    #[test]
    fn many_changes_are_one_small_response_after_the_notification_and_the_ack() {
        let session = TestSession::default();
        let mut page = page();
        session.set_page(1, &page);
        let mut subscription = ListedSubscription::new(&request("", &[]), &session);
        let whole = subscription.next(&session).unwrap().resources[0].body_length();

        for revision in 2..5 {
            add_rows(&mut page, 500 + revision..501 + revision);
            session.set_page(revision.into(), &page);
        }
        session.notify(&mut subscription);
        assert!(subscription.next(&session).is_none());

        subscription.on_request(&request("1", &[]), &session);
        let changes = subscription.next(&session).unwrap().resources[0].body_length();
        assert!(changes < whole / 10, "{changes} of {whole} bytes");

        subscription.on_request(&request("2", &[]), &session);
        add_rows(&mut page, 600..601);
        session.set_page(5, &page);
        assert!(subscription.next(&session).is_none());
        assert_eq!(*session.acked.lock().unwrap(), [1, 4]);
    }

    #[test]
    fn a_returning_client_is_sent_only_what_differs() {
        let session = TestSession::default();
        let page = page();
        session.set_page(1, &page);
        let claims = [("listed/0", page.version()), ("listed/1", 7)];

        let mut subscription = ListedSubscription::new(&request("", &claims), &session);
        let first = subscription.next(&session).unwrap();

        assert!(first.resources.is_empty());
        assert_eq!(first.removed, ["listed/1".into()]);
    }

    #[test]
    fn nothing_is_sent_before_the_first_pages_or_from_an_incomplete_store() {
        let session = TestSession::default();
        let mut subscription = ListedSubscription::new(&request("", &[]), &session);
        assert!(subscription.next(&session).is_none());

        session.keeps_configuration.store(true, Relaxed);
        session.set_page(1, &page());
        session.notify(&mut subscription);
        assert!(subscription.next(&session).is_none());

        session.keeps_configuration.store(false, Relaxed);
        assert!(subscription.next(&session).is_some());
    }
}
