//! Reads conditions on a call. Envoy has two languages for them, RBAC policies and the matchers of
//! xDS, and both become the same types here.

use super::values::{fingerprint, non_empty};
use crate::name_index::{LazyNameIndex, RequiredItems, items_for_any};
use envoy_types::pb::{
    envoy::{
        config::{
            rbac::v3::{
                Action as NamedAction, Permission, Policy, Principal, Rbac, permission::Rule,
                principal::Identifier, rbac::Action,
            },
            route::v3::{
                HeaderMatcher, QueryParameterMatcher, header_matcher::HeaderMatchSpecifier,
                query_parameter_matcher::QueryParameterMatchSpecifier,
            },
        },
        r#type::matcher::v3::{
            HttpRequestHeaderMatchInput, PathMatcher, StringMatcher, path_matcher,
            string_matcher::MatchPattern,
        },
    },
    xds::r#type::matcher::v3::{
        Matcher,
        matcher::{
            MatcherType, OnMatch,
            matcher_list::{
                FieldMatcher, Predicate,
                predicate::{MatchType, SinglePredicate, single_predicate},
            },
            on_match,
        },
        string_matcher::MatchPattern as XdsPattern,
    },
};
use ikada_envoy::encode::unpack;
use prost::Name;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum TextComparison {
    Unknown,
    Contains,
    Exact,
    Prefix,
    Regex,
    Suffix,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TextMatcher {
    pub(crate) comparison: TextComparison,
    pub(crate) text: String,
    pub(crate) ignores_case: bool,
}

impl TextMatcher {
    pub(super) fn new(comparison: TextComparison, text: &str) -> TextMatcher {
        TextMatcher {
            comparison,
            text: text.to_owned(),
            ignores_case: false,
        }
    }

    pub(crate) fn read(matcher: &StringMatcher) -> TextMatcher {
        let mut read = match &matcher.match_pattern {
            Some(MatchPattern::Exact(text)) => Self::new(TextComparison::Exact, text),
            Some(MatchPattern::Prefix(text)) => Self::new(TextComparison::Prefix, text),
            Some(MatchPattern::Suffix(text)) => Self::new(TextComparison::Suffix, text),
            Some(MatchPattern::Contains(text)) => Self::new(TextComparison::Contains, text),
            Some(MatchPattern::SafeRegex(it)) => Self::new(TextComparison::Regex, &it.regex),
            _ => Self::new(TextComparison::Unknown, &fingerprint(matcher)),
        };
        read.ignores_case = matcher.ignore_case;
        read
    }

    fn of_predicate(predicate: &SinglePredicate) -> Option<TextMatcher> {
        let single_predicate::Matcher::ValueMatch(matcher) = predicate.matcher.as_ref()? else {
            return None;
        };
        let mut read = match matcher.match_pattern.as_ref()? {
            XdsPattern::Exact(text) => Self::new(TextComparison::Exact, text),
            XdsPattern::Prefix(text) => Self::new(TextComparison::Prefix, text),
            XdsPattern::Suffix(text) => Self::new(TextComparison::Suffix, text),
            XdsPattern::Contains(text) => Self::new(TextComparison::Contains, text),
            XdsPattern::SafeRegex(it) => Self::new(TextComparison::Regex, &it.regex),
            _ => return None,
        };
        read.ignores_case = matcher.ignore_case;
        Some(read)
    }

    /// It is `None` if the header is matched in another way, such as by its presence.
    #[expect(deprecated, reason = "the generators write these fields, as Kuma does")]
    pub(crate) fn of_header(matcher: &HeaderMatcher) -> Option<TextMatcher> {
        Some(match matcher.header_match_specifier.as_ref()? {
            HeaderMatchSpecifier::ExactMatch(text) => Self::new(TextComparison::Exact, text),
            HeaderMatchSpecifier::PrefixMatch(text) => Self::new(TextComparison::Prefix, text),
            HeaderMatchSpecifier::SafeRegexMatch(it) => Self::new(TextComparison::Regex, &it.regex),
            HeaderMatchSpecifier::StringMatch(matcher) => Self::read(matcher),
            _ => return None,
        })
    }

    /// It is `None` if the parameter is matched by its presence.
    pub(crate) fn of_parameter(matcher: &QueryParameterMatcher) -> Option<TextMatcher> {
        match matcher.query_parameter_match_specifier.as_ref()? {
            QueryParameterMatchSpecifier::StringMatch(matcher) => Some(Self::read(matcher)),
            _ => None,
        }
    }
}

/// The part of a call that a condition looks at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum CallInput {
    /// Each name of the client's certificate.
    Name,
    /// All those names, joined by commas.
    Names,
    ServerName,
    Header(String),
    /// Something that Ikada does not generate.
    Other,
}

#[derive(Debug)]
pub(crate) enum CallCondition {
    All(Vec<CallCondition>),
    Any(Vec<CallCondition>, LazyNameIndex),
    Not(Box<CallCondition>),
    Text(CallInput, TextMatcher),
    Header(HeaderMatcher),
    /// Matches the path without its query.
    Path(TextMatcher),
}

impl CallCondition {
    fn any(parts: Vec<CallCondition>) -> Self {
        Self::Any(parts, LazyNameIndex::default())
    }

    /// It is false for a client that has none of these items.
    pub(crate) fn required_items(&self) -> RequiredItems<'_> {
        match self {
            Self::All(parts) => parts.iter().find_map(Self::required_items),
            Self::Any(parts, _) => items_for_any(parts.iter().map(Self::required_items)),
            Self::Text(CallInput::Name | CallInput::Names, matcher) if !matcher.ignores_case => {
                Some(vec![matcher.comparison.required_item(&matcher.text)?])
            }
            _ => None,
        }
    }

    /// A condition that cannot be evaluated, and equals only that of an equal message.
    pub(super) fn unknown(message: &impl Name) -> Self {
        let matcher = TextMatcher::new(TextComparison::Unknown, &fingerprint(message));
        Self::Text(CallInput::Other, matcher)
    }

    fn of_path(matcher: &PathMatcher) -> Self {
        match &matcher.rule {
            Some(path_matcher::Rule::Path(path)) => Self::Path(TextMatcher::read(path)),
            _ => Self::unknown(matcher),
        }
    }

    fn of_principal(principal: &Principal) -> Self {
        let each = |ids: &[Principal]| ids.iter().map(Self::of_principal).collect();
        match &principal.identifier {
            Some(Identifier::Any(_)) => Self::All(Vec::new()),
            Some(Identifier::AndIds(set)) => Self::All(each(&set.ids)),
            Some(Identifier::OrIds(set)) => Self::any(each(&set.ids)),
            Some(Identifier::NotId(inner)) => Self::Not(Box::new(Self::of_principal(inner))),
            Some(Identifier::Authenticated(client)) => {
                let any_name = TextMatcher::new(TextComparison::Prefix, "");
                let name = client.principal_name.as_ref();
                Self::Text(CallInput::Name, name.map_or(any_name, TextMatcher::read))
            }
            Some(Identifier::Header(header)) => Self::Header(header.clone()),
            Some(Identifier::UrlPath(path)) => Self::of_path(path),
            _ => Self::unknown(principal),
        }
    }

    fn of_permission(permission: &Permission) -> Self {
        let each = |rules: &[Permission]| rules.iter().map(Self::of_permission).collect();
        match &permission.rule {
            Some(Rule::Any(_)) => Self::All(Vec::new()),
            Some(Rule::AndRules(set)) => Self::All(each(&set.rules)),
            Some(Rule::OrRules(set)) => Self::any(each(&set.rules)),
            Some(Rule::NotRule(inner)) => Self::Not(Box::new(Self::of_permission(inner))),
            Some(Rule::RequestedServerName(name)) => {
                Self::Text(CallInput::ServerName, TextMatcher::read(name))
            }
            Some(Rule::Header(header)) => Self::Header(header.clone()),
            Some(Rule::UrlPath(path)) => Self::of_path(path),
            _ => Self::unknown(permission),
        }
    }

    fn of_policy(policy: &Policy) -> Self {
        let mut parts = vec![
            Self::any(policy.principals.iter().map(Self::of_principal).collect()),
            Self::any(policy.permissions.iter().map(Self::of_permission).collect()),
        ];
        parts.extend(policy.condition.iter().map(Self::unknown));
        parts.extend(policy.checked_condition.iter().map(Self::unknown));
        Self::All(parts)
    }

    pub(super) fn of_entry(entry: &FieldMatcher) -> Self {
        let predicate = entry.predicate.as_ref();
        predicate.map_or_else(|| Self::unknown(entry), Self::of_predicate)
    }

    fn of_predicate(predicate: &Predicate) -> Self {
        let each = |parts: &[Predicate]| parts.iter().map(Self::of_predicate).collect();
        match &predicate.match_type {
            Some(MatchType::AndMatcher(list)) => Self::All(each(&list.predicate)),
            Some(MatchType::OrMatcher(list)) => Self::any(each(&list.predicate)),
            Some(MatchType::NotMatcher(inner)) => Self::Not(Box::new(Self::of_predicate(inner))),
            Some(MatchType::SinglePredicate(single)) => {
                Self::of_single(single).unwrap_or_else(|| Self::unknown(predicate))
            }
            _ => Self::unknown(predicate),
        }
    }

    fn of_single(predicate: &SinglePredicate) -> Option<Self> {
        let packed = predicate.input.as_ref()?.typed_config.as_ref()?;
        let input = match packed.type_url.rsplit('.').next()? {
            "UriSanInput" => CallInput::Names,
            "ServerNameInput" => CallInput::ServerName,
            _ => CallInput::Header(unpack::<HttpRequestHeaderMatchInput>(packed)?.header_name),
        };
        Some(Self::Text(input, TextMatcher::of_predicate(predicate)?))
    }

    /// The texts with which it compares the names in a client's certificate.
    pub(crate) fn client_names(&self) -> Vec<&str> {
        match self {
            Self::All(parts) | Self::Any(parts, _) => {
                parts.iter().flat_map(Self::client_names).collect()
            }
            Self::Not(inner) => inner.client_names(),
            Self::Text(CallInput::Name | CallInput::Names, matcher) => vec![&matcher.text],
            _ => Vec::new(),
        }
    }
}

/// A decision has the name of its RBAC policy or action, if there is one.
#[derive(Debug)]
pub(crate) enum RbacAction {
    Allow(Option<String>),
    Deny(Option<String>),
    Nested(Box<RbacRules>),
}

impl RbacAction {
    fn new(action: Action, name: Option<String>) -> RbacAction {
        match action {
            Action::Deny => Self::Deny(name),
            _ => Self::Allow(name),
        }
    }

    fn read(on_match: Option<&OnMatch>) -> RbacAction {
        match on_match.and_then(|it| it.on_match.as_ref()) {
            Some(on_match::OnMatch::Matcher(nested)) => {
                Self::Nested(Box::new(RbacRules::of_matcher(nested)))
            }
            Some(on_match::OnMatch::Action(action)) => {
                match action.typed_config.as_ref().and_then(unpack::<NamedAction>) {
                    Some(named) => Self::new(named.action(), non_empty(named.name)),
                    None => Self::Nested(Box::new(RbacRules::unknown(action))),
                }
            }
            _ => Self::Deny(None),
        }
    }
}

/// What an RBAC filter enforces. The first entry whose condition holds decides.
#[derive(Debug)]
pub(crate) struct RbacRules {
    pub(crate) entries: Vec<(CallCondition, RbacAction)>,
    pub(crate) otherwise: RbacAction,
    /// Of the entries.
    pub(crate) index: LazyNameIndex,
}

impl RbacRules {
    /// Envoy ignores the policies of a filter that has a matcher.
    pub(super) fn read(matcher: Option<Matcher>, policies: Option<Rbac>) -> Option<RbacRules> {
        match matcher {
            Some(matcher) => Some(Self::of_matcher(&matcher)),
            None => policies.as_ref().map(Self::of_policies),
        }
    }

    fn unknown(message: &impl Name) -> RbacRules {
        RbacRules {
            entries: vec![(CallCondition::unknown(message), RbacAction::Allow(None))],
            otherwise: RbacAction::Deny(None),
            index: LazyNameIndex::default(),
        }
    }

    fn of_policies(rules: &Rbac) -> RbacRules {
        let by_name = BTreeMap::from_iter(&rules.policies);
        let entries = by_name.into_iter().map(|(name, policy)| {
            let action = RbacAction::new(rules.action(), Some(name.clone()));
            (CallCondition::of_policy(policy), action)
        });

        RbacRules {
            entries: entries.collect(),
            index: LazyNameIndex::default(),
            otherwise: match rules.action() {
                Action::Allow => RbacAction::Deny(None),
                _ => RbacAction::Allow(None),
            },
        }
    }

    fn of_matcher(matcher: &Matcher) -> RbacRules {
        let list = match &matcher.matcher_type {
            Some(MatcherType::MatcherList(list)) => list.matchers.as_slice(),
            Some(_) => return Self::unknown(matcher),
            None => &[],
        };
        let entries = list.iter().map(|entry| {
            let action = RbacAction::read(entry.on_match.as_ref());
            (CallCondition::of_entry(entry), action)
        });

        RbacRules {
            entries: entries.collect(),
            index: LazyNameIndex::default(),
            otherwise: RbacAction::read(matcher.on_no_match.as_deref()),
        }
    }

    pub(crate) fn actions(&self) -> impl Iterator<Item = &RbacAction> {
        let actions = self.entries.iter().map(|(_, action)| action);
        actions.chain([&self.otherwise])
    }

    pub(super) fn client_names(&self) -> Vec<&str> {
        let mut names = Vec::from_iter(self.entries.iter().flat_map(|(it, _)| it.client_names()));
        for action in self.actions() {
            if let RbacAction::Nested(rules) = action {
                names.extend(rules.client_names());
            }
        }
        names
    }
}
