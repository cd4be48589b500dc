//! Evaluates Envoy's RBAC filters.

use crate::{
    matchers::{Holds, Request, all, any, header},
    name_index::{LazyNameIndex, NameIndex},
    reader::{CallCondition, CallInput, ChainView, RbacAction, RbacRules, TextMatcher},
};
use ikada_api_types::explain::Verdict;

/// What a server's proxy knows about a call.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// The names in the client's certificate.
    pub(crate) identities: &'a [String],
    /// The TLS server name, if it is known.
    pub(crate) server_name: Option<&'a str>,
    /// The request, if it is known.
    pub(crate) request: Option<&'a Request>,
}

/// What a filter chain decides, and the name of the RBAC policy or action that does so.
#[derive(Clone, Copy)]
pub(crate) struct Decision<'a> {
    pub(crate) verdict: Verdict,
    pub(crate) rule: Option<&'a str>,
}

/// A call must pass every RBAC filter of the chain.
pub(crate) fn decide<'a>(chain: &'a ChainView, caller: Caller<'_>) -> Decision<'a> {
    let request = caller.request.map(|request| request.normalized_by(chain));
    let caller = Caller {
        request: request.as_ref(),
        ..caller
    };
    chain
        .rbac_rules()
        .fold(Decision::OPEN, |it, rules| it.then(rules, caller))
}

impl<'a> Decision<'a> {
    /// The decision before any filter.
    pub(crate) const OPEN: Decision<'a> = Decision {
        verdict: Verdict::Allowed,
        rule: None,
    };

    /// The decision after one more RBAC filter.
    pub(crate) fn then(self, rules: &'a RbacRules, caller: Caller<'_>) -> Decision<'a> {
        if self.verdict == Verdict::Denied {
            return self;
        }

        let next = by_rules(rules, caller);
        match next.verdict {
            Verdict::Denied => next,
            Verdict::Allowed if self.verdict != Verdict::Allowed => self,
            verdict => Decision {
                verdict,
                rule: next.rule.or(self.rule),
            },
        }
    }
}

fn by_action<'a>(action: &'a RbacAction, caller: Caller<'_>) -> Decision<'a> {
    let (verdict, rule) = match action {
        RbacAction::Allow(name) => (Verdict::Allowed, name.as_deref()),
        RbacAction::Deny(name) => (Verdict::Denied, name.as_deref()),
        RbacAction::Nested(rules) => return by_rules(rules, caller),
    };
    Decision { verdict, rule }
}

/// The decision of the first entry that holds. If an earlier one may hold and decides differently,
/// the result depends on that one.
fn by_rules<'a>(rules: &'a RbacRules, caller: Caller<'_>) -> Decision<'a> {
    let mut possible = Vec::new();
    let mut certain = Decision {
        rule: None,
        ..by_action(&rules.otherwise, caller)
    };
    for (condition, action) in caller.candidates(&rules.entries, |it| &it.0, &rules.index) {
        match caller.meets(condition) {
            Some(false) => {}
            None => possible.push(by_action(action, caller)),
            Some(true) => {
                certain = by_action(action, caller);
                break;
            }
        }
    }

    let differing = possible.iter().find(|it| it.verdict != certain.verdict);
    differing.map_or(certain, |it| Decision {
        verdict: Verdict::Depends,
        rule: it.rule,
    })
}

impl Caller<'_> {
    /// The members of a list, without some whose conditions are false for this client.
    fn candidates<'l, T>(
        self,
        list: &'l [T],
        condition_of: fn(&T) -> &CallCondition,
        index: &LazyNameIndex,
    ) -> impl Iterator<Item = &'l T> + use<'l, T> {
        let items = list.iter().map(|it| condition_of(it).required_items());
        let index = index.0.get_or_init(|| NameIndex::new(items));
        let positions = index.candidates(self.identities);
        positions.into_iter().map(move |at| &list[at])
    }

    pub(crate) fn meets(self, condition: &CallCondition) -> Holds {
        match condition {
            CallCondition::All(parts) => all(parts.iter().map(|part| self.meets(part))),
            CallCondition::Any(parts, index) => {
                let candidates = self.candidates(parts, |part| part, index);
                any(candidates.map(|part| self.meets(part)))
            }
            CallCondition::Not(inner) => self.meets(inner).map(|holds| !holds),
            CallCondition::Text(input, matcher) => self.has(input, matcher),
            CallCondition::Header(matcher) => header(matcher, self.request?),
            CallCondition::Path(matcher) => matcher.matches(self.request?.path_without_query()),
        }
    }

    pub(crate) fn has(self, input: &CallInput, matcher: &TextMatcher) -> Holds {
        match input {
            CallInput::Name => any(self.identities.iter().map(|name| matcher.matches(name))),
            CallInput::Names if self.identities.is_empty() => Some(false),
            CallInput::Names => matcher.matches(&self.identities.join(",")),
            CallInput::ServerName => matcher.matches(self.server_name?),
            CallInput::Header(name) => {
                let value = self.request?.header(name);
                value.map_or(Some(false), |value| matcher.matches(value))
            }
            CallInput::Other => None,
        }
    }
}
