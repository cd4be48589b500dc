//! What can be true of a call, and how one such fact bears on another.

/// A condition that is not understood, with what decides the request that it sees.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Opaque {
    pub what: &'static str,
    pub encoded: Vec<u8>,
    pub paths: Option<Vec<u8>>,
    pub unknown_before: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Subject {
    /// All names in the client's certificate, with commas between them.
    CertificateNames,
    ServerName,
    Method {
        unknown_before: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Comparison {
    Exact,
    Prefix,
    Suffix,
    Contains,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Fact {
    Text(Subject, Comparison, String),
    /// One name in the client's certificate fits this encoded principal.
    Authenticated(Vec<u8>),
    Other(Opaque),
}

impl Fact {
    /// Whether the `other` fact holds if this one does. It is `None` if either is possible.
    pub fn decides(&self, other: &Fact) -> Option<bool> {
        use Comparison::{Contains, Exact, Prefix, Suffix};
        let Fact::Text(subject, known, text) = self else {
            return None;
        };
        let Fact::Text(other_subject, asked, part) = other else {
            return None;
        };
        match (known, asked) {
            _ if subject != other_subject => None,
            (Exact, Exact) => Some(text == part),
            (Exact | Prefix, Prefix) if text.starts_with(part) => Some(true),
            (Exact | Suffix, Suffix) if text.ends_with(part) => Some(true),
            (_, Contains) if text.contains(part) => Some(true),
            (Exact, _) => Some(false),
            (Prefix, Prefix) if !part.starts_with(text) => Some(false),
            // Only a mesh's CA issues several names, and its first one is in the same trust domain.
            (_, Prefix) if *subject == Subject::CertificateNames => {
                let (domain, _) = text.strip_prefix(",spiffe://")?.split_once('/')?;
                let first = format!("spiffe://{domain}/");
                first.starts_with(part).then_some(true)
            }
            _ => None,
        }
    }
}
