//! Proves that new permissions allow all that the old ones did, and evaluates `permissions`.
//!
//! Each guard becomes a `formula` over `fact`s about a call. What is not understood becomes a fact
//! of its own, which only an equal one can prove.

mod cel;
mod fact;
mod formula;
mod permissions;

pub use formula::Budget;
pub use permissions::Permissions;

use crate::{fields::decode_known, filter::Kind};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::rbac::v3::{
            Action as NamedAction, Permission, Policy, Principal, Rbac as Rules, permission::Rule,
            principal::Identifier, rbac::Action,
        },
        extensions::{
            filters::{
                http::{
                    ext_authz::v3::{ExtAuthz, ext_authz::Services},
                    rbac::v3::Rbac as HttpRbac,
                },
                network::rbac::v3::Rbac as NetworkRbac,
            },
            matching::common_inputs::{network::v3::ServerNameInput, ssl::v3::UriSanInput},
        },
        r#type::matcher::v3::HttpRequestHeaderMatchInput,
    },
    xds::r#type::matcher::v3::{
        Matcher,
        matcher::{
            MatcherType, OnMatch,
            matcher_list::{
                Predicate,
                predicate::{MatchType, SinglePredicate, single_predicate},
            },
            on_match,
        },
        string_matcher::MatchPattern,
    },
};
use fact::{Comparison, Fact, Opaque, Subject};
use formula::{Formula, Term};
use prost::{Message, Name};

/// Reading this many bytes of a guard costs one step of the budget.
const BYTES_PER_STEP: usize = 32;

/// A filter that decides who may call.
#[derive(PartialEq)]
pub struct Guard<'a> {
    pub kind: Kind,
    pub config: &'a Bytes,
    /// How paths are normalized for it. It is `None` for a network filter.
    pub paths: Option<Vec<u8>>,
    /// The number of filters before it that may edit a request.
    pub unknown_before: usize,
}

/// It is also false if the budget does not suffice for the proof.
pub fn denies_nobody(old: &[Guard<'_>], new: &[Guard<'_>], budget: &mut Budget) -> bool {
    if old == new {
        return true;
    }
    let bytes: usize = old.iter().chain(new).map(|guard| guard.config.len()).sum();
    if !budget.spend(bytes / BYTES_PER_STEP) {
        return false;
    }
    let mut formula = Formula::default();
    let old = read(old, &mut formula);
    let new = read(new, &mut formula);
    formula.implies(old, new, budget)
}

/// Conditions on a request are evaluated only if it `is_logged_as_received`.
pub fn permissions(guards: &[Guard<'_>], is_logged_as_received: bool) -> Permissions {
    let mut formula = Formula::default();
    let allows = read(guards, &mut formula);
    Permissions::new(formula, allows, is_logged_as_received)
}

/// Returns the term that holds if all guards allow a call.
fn read(guards: &[Guard<'_>], formula: &mut Formula) -> Term {
    let mut terms = Vec::new();
    for guard in guards {
        terms.push(Reader { guard, formula }.allows());
    }
    formula.all(terms)
}

/// Reads one guard. Decoding has limited the depth of its messages.
struct Reader<'a> {
    guard: &'a Guard<'a>,
    formula: &'a mut Formula,
}

impl Reader<'_> {
    fn opaque(&self, what: &'static str, encoded: Vec<u8>) -> Opaque {
        Opaque {
            what,
            encoded,
            paths: self.guard.paths.clone(),
            unknown_before: self.guard.unknown_before,
        }
    }

    fn unknown<M: Name>(&mut self, message: &M) -> Term {
        let opaque = self.opaque(M::NAME, message.encode_to_vec());
        self.formula.fact(Fact::Other(opaque))
    }

    fn allows(&mut self) -> Term {
        let understood = match self.guard.kind {
            Kind::ExtAuthz => self.ext_authz(),
            _ => self.rbac(),
        };
        understood.unwrap_or_else(|| {
            let opaque = self.opaque("filter", self.guard.config.to_vec());
            self.formula.fact(Fact::Other(opaque))
        })
    }

    /// The timeout and the status after an error change no decision that has been made.
    fn ext_authz(&mut self) -> Option<Term> {
        let mut config: ExtAuthz = decode_known(self.guard.config)?;
        config.status_on_error = None;
        if let Some(Services::GrpcService(service)) = &mut config.services {
            service.timeout = None;
        }
        Some(self.unknown(&config))
    }

    fn rbac(&mut self) -> Option<Term> {
        let config = self.guard.config;
        let engines = if self.guard.kind == Kind::HttpRbac {
            decode_known::<HttpRbac>(config).map(|rbac| (rbac.matcher, rbac.rules))
        } else {
            let once = decode_known::<NetworkRbac>(config).filter(|it| it.enforcement_type == 0);
            once.map(|rbac| (rbac.matcher, rbac.rules))
        };
        match engines? {
            (Some(matcher), _) => self.matcher(&matcher),
            (None, Some(rules)) => self.rules(&rules),
            (None, None) => Some(self.formula.constant(true)),
        }
    }

    fn rules(&mut self, rules: &Rules) -> Option<Term> {
        // A fixed order gives the control plane and the proxy the same result within the budget.
        let mut policies = Vec::from_iter(&rules.policies);
        policies.sort_by_key(|(name, _)| *name);
        let policies = policies.iter().map(|(_, one)| self.policy(one)).collect();
        let matches = self.formula.any(policies);
        match Action::try_from(rules.action).ok()? {
            Action::Allow => Some(matches),
            Action::Deny => Some(!matches),
            _ => None,
        }
    }

    fn policy(&mut self, policy: &Policy) -> Term {
        if policy.condition.is_some() || policy.checked_condition.is_some() {
            return self.unknown(policy);
        }
        let principals = self.principals(&policy.principals);
        let permissions = policy.permissions.iter();
        let permissions = permissions.map(|one| self.permission(one)).collect();
        let both = vec![self.formula.any(principals), self.formula.any(permissions)];
        self.formula.all(both)
    }

    fn permission(&mut self, permission: &Permission) -> Term {
        match permission.rule {
            Some(Rule::Any(true)) => self.formula.constant(true),
            _ => self.unknown(permission),
        }
    }

    fn principals(&mut self, principals: &[Principal]) -> Vec<Term> {
        principals.iter().map(|one| self.principal(one)).collect()
    }

    fn principal(&mut self, principal: &Principal) -> Term {
        match &principal.identifier {
            Some(Identifier::Any(true)) => self.formula.constant(true),
            Some(Identifier::AndIds(set)) => {
                let terms = self.principals(&set.ids);
                self.formula.all(terms)
            }
            Some(Identifier::OrIds(set)) => {
                let terms = self.principals(&set.ids);
                self.formula.any(terms)
            }
            Some(Identifier::NotId(other)) => !self.principal(other),
            Some(Identifier::Authenticated(name)) => {
                self.formula.fact(Fact::Authenticated(name.encode_to_vec()))
            }
            _ => self.unknown(principal),
        }
    }

    /// The first item of the list that matches decides.
    fn matcher(&mut self, matcher: &Matcher) -> Option<Term> {
        let list = match &matcher.matcher_type {
            None => &[][..],
            Some(MatcherType::MatcherList(list)) => &list.matchers,
            Some(_) => return None,
        };
        let mut items = Vec::new();
        for item in list {
            let matches = self.predicate(item.predicate.as_ref()?)?;
            items.push((is_allow(item.on_match.as_ref()?)?, matches));
        }
        let otherwise = matcher.on_no_match.as_deref();
        let mut allows = self
            .formula
            .constant(otherwise.map_or(Some(false), is_allow)?);
        for run in items.chunk_by(|a, b| a.0 == b.0).rev() {
            let matches = self.formula.any(run.iter().map(|item| item.1).collect());
            allows = match run {
                [(true, _), ..] => self.formula.any(vec![matches, allows]),
                _ => self.formula.all(vec![!matches, allows]),
            };
        }
        Some(allows)
    }

    fn predicates(&mut self, predicates: &[Predicate]) -> Option<Vec<Term>> {
        predicates.iter().map(|one| self.predicate(one)).collect()
    }

    fn predicate(&mut self, predicate: &Predicate) -> Option<Term> {
        Some(match predicate.match_type.as_ref()? {
            MatchType::AndMatcher(list) => {
                let terms = self.predicates(&list.predicate)?;
                self.formula.all(terms)
            }
            MatchType::OrMatcher(list) => {
                let terms = self.predicates(&list.predicate)?;
                self.formula.any(terms)
            }
            MatchType::NotMatcher(other) => !self.predicate(other)?,
            MatchType::SinglePredicate(single) => match self.comparison(single) {
                Some(fact) => self.formula.fact(fact),
                None => self.unknown(single),
            },
            _ => return None,
        })
    }

    fn comparison(&self, single: &SinglePredicate) -> Option<Fact> {
        let single_predicate::Matcher::ValueMatch(value) = single.matcher.as_ref()? else {
            return None;
        };
        let (comparison, text) = match value.match_pattern.as_ref()? {
            _ if value.ignore_case => return None,
            MatchPattern::Exact(text) => (Comparison::Exact, text),
            MatchPattern::Prefix(text) => (Comparison::Prefix, text),
            MatchPattern::Suffix(text) => (Comparison::Suffix, text),
            MatchPattern::Contains(text) => (Comparison::Contains, text),
            _ => return None,
        };
        let input = single.input.as_ref()?.typed_config.as_ref()?;
        let subject = if input.type_url == UriSanInput::type_url() {
            Subject::CertificateNames
        } else if input.type_url == HttpRequestHeaderMatchInput::type_url() {
            let header: HttpRequestHeaderMatchInput = decode_known(&input.value)?;
            let unknown_before = self.guard.unknown_before;
            (header.header_name == ":method").then_some(Subject::Method { unknown_before })?
        } else {
            (input.type_url == ServerNameInput::type_url()).then_some(Subject::ServerName)?
        };
        Some(Fact::Text(subject, comparison, text.clone()))
    }
}

fn is_allow(on_match: &OnMatch) -> Option<bool> {
    let on_match::OnMatch::Action(action) = on_match.on_match.as_ref()? else {
        return None;
    };
    let config = action.typed_config.as_ref()?;
    if on_match.keep_matching || config.type_url != NamedAction::type_url() {
        return None;
    }
    match Action::try_from(decode_known::<NamedAction>(&config.value)?.action).ok()? {
        Action::Allow => Some(true),
        Action::Deny => Some(false),
        _ => None,
    }
}
