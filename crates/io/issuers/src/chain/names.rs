//! Name constraints (RFC 5280, section 4.2.1.10), as Envoy applies them.

use super::{Certificate, Flaw, unreadable};
use std::{fmt, mem::discriminant};
use x509_parser::prelude::{GeneralName, GeneralSubtree, X509Name};

/// A CA may not issue for a name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the name constraints of the CA {ca:?} do not allow {name}")]
pub struct ForbiddenName {
    ca: String,
    name: String,
}

/// A name in a certificate, or the base of a subtree.
#[derive(Clone, Debug)]
enum Name {
    Uri(String),
    Dns(String),
    Email(String),
    /// The relative distinguished names, in lower case.
    Directory(Vec<String>),
    /// Envoy rejects a name of these kinds if a CA has any constraint on its kind.
    Unsupported(&'static str),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Uri(uri) => write!(f, "the host {:?} of the URI {uri}", host(uri)),
            Name::Dns(name) => write!(f, "the DNS name {name}"),
            Name::Email(address) => write!(f, "the email address {address}"),
            Name::Directory(parts) => write!(f, "the subject {}", parts.join(", ")),
            Name::Unsupported(kind) => write!(f, "{kind}, which Envoy cannot compare with them"),
        }
    }
}

fn host(uri: &str) -> &str {
    let rest = uri.split_once("://").map_or("", |(_, rest)| rest);
    rest.split_once([':', '/']).map_or(rest, |(host, _)| host)
}

/// A base with a leading dot covers the hosts below it, and any other covers exactly one host.
fn covers_host(base: &str, host: &str) -> bool {
    let base = base.to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    host == base || (base.starts_with('.') && host.ends_with(&base))
}

impl Name {
    fn of(name: &GeneralName<'_>) -> Name {
        match name {
            GeneralName::URI(uri) => Name::Uri((*uri).to_owned()),
            GeneralName::DNSName(name) => Name::Dns((*name).to_owned()),
            GeneralName::RFC822Name(address) => Name::Email((*address).to_owned()),
            GeneralName::DirectoryName(name) => Name::of_subject(name),
            GeneralName::IPAddress(_) => Name::Unsupported("an IP address"),
            _ => Name::Unsupported("a name of a rare kind"),
        }
    }

    fn of_subject(subject: &X509Name<'_>) -> Name {
        let text = |part| X509Name::new(vec![part], &[]).to_string().to_lowercase();
        Name::Directory(subject.iter().cloned().map(text).collect())
    }

    fn has_kind_of(&self, other: &Name) -> bool {
        match (self, other) {
            (Name::Unsupported(own), Name::Unsupported(other)) => own == other,
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Whether the subtree with this base has a name. `None` if Envoy cannot tell.
    fn covers(&self, name: &Name) -> Option<bool> {
        Some(match (self, name) {
            (Name::Uri(base), Name::Uri(uri)) => covers_host(base, host(uri)),
            (Name::Dns(base), Name::Dns(name)) => {
                base.is_empty() || covers_host(base, name) || covers_host(&format!(".{base}"), name)
            }
            (Name::Email(base), Name::Email(address)) => {
                base.eq_ignore_ascii_case(address) || covers_host(base, address.split_once('@')?.1)
            }
            (Name::Directory(base), Name::Directory(parts)) => parts.starts_with(base),
            _ => return None,
        })
    }
}

/// The constraints of one CA.
#[derive(Debug)]
struct Subtrees {
    ca: String,
    permitted: Vec<Name>,
    excluded: Vec<Name>,
}

impl Subtrees {
    fn of(certificate: &Certificate) -> Result<Option<Subtrees>, Flaw> {
        let bases = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| {
            let all = subtrees.iter().flatten();
            all.map(|subtree| Name::of(&subtree.base)).collect()
        };
        let x509 = certificate.x509()?;
        let constraints = x509.name_constraints().map_err(unreadable)?;
        Ok(constraints.map(|constraints| Subtrees {
            ca: certificate.info.subject.clone(),
            permitted: bases(&constraints.value.permitted_subtrees),
            excluded: bases(&constraints.value.excluded_subtrees),
        }))
    }

    fn check(&self, name: &Name) -> Result<(), ForbiddenName> {
        let verdicts = |bases: &[Name]| -> Vec<Option<bool>> {
            let of_kind = bases.iter().filter(|base| base.has_kind_of(name));
            of_kind.map(|base| base.covers(name)).collect()
        };
        let permitted = verdicts(&self.permitted);
        let is_permitted = permitted.is_empty() || permitted.contains(&Some(true));
        let is_excluded = verdicts(&self.excluded)
            .iter()
            .any(|verdict| *verdict != Some(false));
        if is_permitted && !is_excluded {
            return Ok(());
        }
        Err(ForbiddenName {
            ca: self.ca.clone(),
            name: name.to_string(),
        })
    }
}

/// The name constraints of all CAs in a chain.
#[derive(Debug, Default)]
pub struct NameConstraints(Vec<Subtrees>);

impl NameConstraints {
    /// Reads those of a chain in PEM that has been verified.
    pub fn of(chain: &str) -> NameConstraints {
        let all = Certificate::all(chain).unwrap_or_default();
        let subtrees = all.iter().filter_map(|ca| Subtrees::of(ca).ok()?);
        NameConstraints(subtrees.collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks the URIs of a certificate that is about to be issued.
    ///
    /// # Errors
    /// Envoy would reject that certificate.
    pub fn check(&self, uris: &[String]) -> Result<(), ForbiddenName> {
        for subtrees in &self.0 {
            for uri in uris {
                subtrees.check(&Name::Uri(uri.clone()))?;
            }
        }
        Ok(())
    }
}

fn names(certificate: &Certificate) -> Result<Vec<Name>, Flaw> {
    let x509 = certificate.x509()?;
    let subject = x509.subject();
    let alternative = x509.subject_alternative_name().map_err(unreadable)?;
    let alternative = alternative.iter().flat_map(|all| &all.value.general_names);
    let mut all: Vec<Name> = alternative.map(Name::of).collect();
    if subject.iter().next().is_some() {
        all.push(Name::of_subject(subject));
    }
    let addresses = subject.iter_email().filter_map(|one| one.as_str().ok());
    all.extend(addresses.map(|address| Name::Email(address.to_owned())));
    Ok(all)
}

/// Checks each certificate of a path against the constraints of all CAs above it.
pub(super) fn check_chain(chain: &[Certificate]) -> Result<(), Flaw> {
    let mut above: Vec<Subtrees> = Vec::new();
    for certificate in chain.iter().rev() {
        for name in names(certificate)? {
            for subtrees in &above {
                subtrees.check(&name)?;
            }
        }
        above.extend(Subtrees::of(certificate)?);
    }
    Ok(())
}
