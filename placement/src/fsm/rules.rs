//! Placement rules: the replica count, allowed stores, leader preference and storage quota of a key
//! prefix. Performs no I/O.
//!
//! The rule with the longest matching prefix applies to a key. A range that has not been split at a
//! rule's bounds yet follows the innermost rule that covers all of it, so a rule never affects keys
//! outside its prefix. The system range normally follows the rule for all keys.
//!
//! Quotas are independent of that: a key counts toward the quota of every rule that matches it, and
//! a rule that has only a quota takes no part in placement.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_api::key;
use holdfast_api::rule::RuleSpec;
use holdfast_common::proto::access::ExceededQuota;
use holdfast_common::types::key::{Key, Span};
use serde::{Deserialize, Serialize};

use super::state::StoreRecord;

/// Maximum number of rules. With the limits below, all rules take less than 1 MiB.
const MAX_RULES: usize = 256;
const MAX_NAME_BYTES: usize = 64;
const MAX_PREFIX_BYTES: usize = 256;

/// Maximum total length of a rule's labels.
const MAX_LABEL_BYTES: usize = 1_024;

/// A validated placement rule. Labels have the form `name=value`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The rule's unique name.
    pub name: String,
    /// The keys with the rule's prefix. The prefix is the span's start.
    pub(crate) span: Span,
    /// Overrides `replication_factor`.
    pub(crate) replicas: Option<u8>,
    /// For each label name, the allowed values. A store must have one of them.
    require: BTreeMap<String, BTreeSet<String>>,
    /// Labels that exclude a store.
    forbid: Vec<String>,
    /// Overrides the `leader_preference` setting, unless it is empty.
    pub(crate) leader_preference: Vec<String>,
    /// Commands and snapshots carry it separately, because version 0.3 lacks it.
    #[serde(skip)]
    pub(crate) quota: Option<Quota>,
}

/// The storage quota of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The size of the keys and values at which puts are rejected.
    pub(crate) max_bytes: u64,
    /// True while puts are rejected. It is replicated, because a new leader knows no sizes.
    pub(crate) is_exceeded: bool,
}

impl Quota {
    fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            is_exceeded: false,
        }
    }
}

/// The quotas of all rules, by prefix.
pub type Quotas = BTreeMap<Bytes, Quota>;

/// Reason for rejecting a change to the rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RuleError {
    /// The rule is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The named rule has the same prefix.
    #[error("rule {0} already has this prefix: change or delete that rule")]
    PrefixTaken(String),
    /// The limit on the number of rules is reached.
    #[error("the limit of {MAX_RULES} rules is reached: delete a rule first")]
    TooMany,
    /// No rule has this name.
    #[error("rule {0} not found")]
    NotFound(String),
}

impl Rule {
    /// Creates a rule.
    ///
    /// # Errors
    /// Fails if the name or a field is invalid.
    pub fn new(name: &str, spec: RuleSpec) -> Result<Self, RuleError> {
        Self::parse(name, spec).map_err(RuleError::Invalid)
    }

    fn parse(name: &str, spec: RuleSpec) -> Result<Self, String> {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if name.len() > MAX_NAME_BYTES
            || !name.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !name.chars().all(is_name_char)
        {
            return Err(format!(
                "name must be 1 to {MAX_NAME_BYTES} letters, digits, dots, underscores and \
                 hyphens, and start with a letter or digit"
            ));
        }

        let prefix = match (spec.prefix_base64, spec.prefix) {
            (Some(base64), _) => STANDARD
                .decode(base64)
                .map_err(|error| format!("prefix_base64: {error}"))?,
            (None, Some(text)) => text.into_bytes(),
            (None, None) => return Err("prefix is required; an empty one matches all keys".into()),
        };
        if prefix.len() > MAX_PREFIX_BYTES {
            return Err(format!("prefix must be at most {MAX_PREFIX_BYTES} bytes"));
        }

        if !matches!(spec.replicas, None | Some(1..=7)) {
            return Err("replicas must be 1 to 7".into());
        }

        let lists = [&spec.require, &spec.forbid, &spec.leader_preference];
        let mut labels = lists.iter().copied().flatten();
        if labels.clone().map(String::len).sum::<usize>() > MAX_LABEL_BYTES {
            return Err(format!(
                "labels must be at most {MAX_LABEL_BYTES} bytes in total"
            ));
        }
        if let Some(label) = labels.find(|label| parse_label(label).is_none()) {
            return Err(format!("a label must have the form zone=a, got {label:?}"));
        }
        if let Some(label) = spec
            .forbid
            .iter()
            .find(|label| spec.require.contains(label))
        {
            return Err(format!("label {label:?} is both required and forbidden"));
        }

        let mut require: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (name, value) in spec.require.iter().filter_map(|label| parse_label(label)) {
            require.entry(name.into()).or_default().insert(value.into());
        }
        Ok(Self {
            name: name.to_owned(),
            span: Span::prefix(prefix),
            replicas: spec.replicas,
            require,
            forbid: spec.forbid,
            leader_preference: spec.leader_preference,
            quota: spec.max_bytes.map(Quota::new),
        })
    }

    /// Returns the JSON form, from which [`Rule::new`] creates an equal rule.
    pub fn spec(&self) -> RuleSpec {
        let (prefix, prefix_base64) = key::encode(self.span.start());
        let require = self
            .require
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}={value}")));
        RuleSpec {
            prefix: Some(prefix),
            prefix_base64,
            replicas: self.replicas,
            require: require.collect(),
            forbid: self.forbid.clone(),
            leader_preference: self.leader_preference.clone(),
            max_bytes: self.quota.map(|quota| quota.max_bytes),
        }
    }

    /// Returns the rule with this quota in place of its own.
    pub(super) fn with_quota(&self, max_bytes: Option<u64>) -> Self {
        let quota = max_bytes.map(Quota::new);
        Self {
            quota,
            ..self.clone()
        }
    }

    /// Returns false if the rule has only a quota.
    pub(crate) fn affects_placement(&self) -> bool {
        self.quota.is_none() || self.has_placement()
    }

    /// Returns true if the rule has a replica count or any labels.
    pub(crate) fn has_placement(&self) -> bool {
        self.replicas.is_some()
            || !self.require.is_empty()
            || !self.forbid.is_empty()
            || !self.leader_preference.is_empty()
    }

    /// Returns true if the store's labels allow it to hold replicas under this rule.
    pub(crate) fn allows(&self, store: &StoreRecord) -> bool {
        let has_required = self.require.iter().all(|(name, values)| {
            let actual = store.labels.get(name);
            actual.is_some_and(|actual| values.contains(actual))
        });
        has_required && !self.forbid.iter().any(|label| store.has_label(label))
    }

    /// Returns all labels that the rule mentions.
    pub(crate) fn labels(&self) -> BTreeSet<String> {
        let spec = self.spec();
        [spec.require, spec.forbid, spec.leader_preference]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// Splits `name=value`. Returns `None` if either part is missing.
pub(super) fn parse_label(label: &str) -> Option<(&str, &str)> {
    let pair = label.split_once('=');
    pair.filter(|(name, value)| !name.is_empty() && !value.is_empty())
}

/// All placement rules. No two have the same name or prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    by_prefix: BTreeMap<Bytes, Rule>,
    /// The keys at which a rule starts or ends.
    bounds: BTreeSet<Key>,
}

impl Rules {
    /// Returns the rules in prefix order.
    pub fn iter(&self) -> impl Iterator<Item = &Rule> {
        self.by_prefix.values()
    }

    /// Returns true if there are no rules.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Returns the rule with this name.
    pub(crate) fn get(&self, name: &str) -> Result<&Rule, RuleError> {
        let rule = self.iter().find(|rule| rule.name == name);
        rule.ok_or_else(|| RuleError::NotFound(name.to_owned()))
    }

    /// Adds a rule, or replaces the one with its name.
    ///
    /// # Errors
    /// Fails if another rule has the same prefix, or if there are too many rules.
    pub fn set(&mut self, mut rule: Rule) -> Result<(), RuleError> {
        if let Some(other) = self.by_prefix.get(rule.span.start()) {
            if other.name != rule.name {
                return Err(RuleError::PrefixTaken(other.name.clone()));
            }
            // Only a higher quota admits puts again.
            if let (Some(new), Some(old)) = (&mut rule.quota, other.quota) {
                new.is_exceeded = old.is_exceeded && new.max_bytes <= old.max_bytes;
            }
        }
        if self.delete(&rule.name).is_err() && self.by_prefix.len() >= MAX_RULES {
            return Err(RuleError::TooMany);
        }
        self.bounds.extend(bounds_of(&rule));
        self.by_prefix.insert(rule.span.start().clone(), rule);
        Ok(())
    }

    /// Deletes the rule with this name.
    pub(crate) fn delete(&mut self, name: &str) -> Result<(), RuleError> {
        self.get(name)?;
        self.by_prefix.retain(|_, rule| rule.name != name);
        self.bounds = self.iter().flat_map(bounds_of).collect();
        Ok(())
    }

    /// Marks the quotas of exactly the rules in `names` as exceeded.
    pub(super) fn set_exceeded(&mut self, names: &BTreeSet<String>) {
        for rule in self.by_prefix.values_mut() {
            if let Some(quota) = &mut rule.quota {
                quota.is_exceeded = names.contains(&rule.name);
            }
        }
    }

    /// Returns the exceeded quotas in the form that routers receive.
    pub(crate) fn exceeded(&self) -> Vec<ExceededQuota> {
        Vec::from_iter(self.iter().filter_map(|rule| {
            let quota = rule.quota.filter(|quota| quota.is_exceeded)?;
            Some(ExceededQuota {
                rule: rule.name.clone(),
                prefix: rule.span.start().clone(),
                max_bytes: quota.max_bytes,
            })
        }))
    }

    /// Returns the quotas, which the encoding of the rules omits.
    pub(super) fn quotas(&self) -> Quotas {
        let rules = self.by_prefix.iter();
        Quotas::from_iter(rules.filter_map(|(prefix, rule)| Some((prefix.clone(), rule.quota?))))
    }

    /// Restores the result of [`Self::quotas`] after decoding.
    pub(super) fn set_quotas(&mut self, quotas: &Quotas) {
        for (prefix, rule) in &mut self.by_prefix {
            rule.quota = quotas.get(prefix).copied();
        }
    }

    /// Returns the rules that match `key` and affect its placement, longest prefix first.
    pub(crate) fn matching<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Rule> {
        self.all_matching(key)
            .filter(|rule| rule.affects_placement())
    }

    /// Returns the rules whose prefix matches `key`, longest prefix first.
    pub(crate) fn all_matching<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Rule> {
        // Find the last prefix that sorts at or before the key. Then shorten the key to the longest
        // part that can still have a match, and repeat.
        let mut rest = Some(key);
        std::iter::from_fn(move || {
            loop {
                let key = rest?;
                let mut earlier = self.by_prefix.range::<[u8], _>((Unbounded, Included(key)));
                let (prefix, rule) = earlier.next_back()?;
                let shared = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
                if shared == prefix.len() {
                    rest = shared.checked_sub(1).map(|shorter| &key[..shorter]);
                    return Some(rule);
                }
                // A longer match would sort between `prefix` and `key`.
                rest = Some(&key[..shared]);
            }
        })
    }

    /// Returns the rule that applies to a user range with this span.
    pub(crate) fn for_span(&self, span: &Span) -> Option<&Rule> {
        self.matching(span.start())
            .find(|rule| rule.span.covers(span))
    }

    /// Returns the rule that applies to the system range: the one for all keys, whose prefix is
    /// empty. If there is none, some keys may be placed on any store, and so may the system range.
    ///
    /// Every write needs the sequencer. If the rule for all keys has fewer than three replicas
    /// while another has more, one failure could stop the writes to that rule's keys too. So the
    /// first rule that comes closest to three replicas takes its place.
    pub(crate) fn for_sequencer(&self, replication_factor: u8) -> Option<&Rule> {
        self.matching(b"").next()?;
        let missing =
            |rule: &&Rule| 3_u8.saturating_sub(rule.replicas.unwrap_or(replication_factor));
        let placing = self.iter().filter(|rule| rule.affects_placement());
        placing.min_by_key(missing)
    }

    /// Returns the keys at which a range with this span must be split, in order.
    pub(crate) fn split_keys<'a>(&'a self, span: &Span) -> impl Iterator<Item = &'a Key> {
        let later = self
            .bounds
            .range::<[u8], _>((Excluded(&span.start()[..]), Unbounded));
        later.take_while(move |key| span.contains(key.as_bytes()))
    }

    /// Returns true if a rule starts or ends inside `span`.
    pub(crate) fn has_bound_in(&self, span: &Span) -> bool {
        self.split_keys(span).next().is_some()
    }
}

/// Returns a rule's bounds, except for the ends of the key space.
fn bounds_of(rule: &Rule) -> impl Iterator<Item = Key> + use<> {
    let bounds = [rule.span.start(), rule.span.end()];
    bounds
        .map(|bound| Key::new(bound.clone()))
        .into_iter()
        .flatten()
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use proptest::sample::select;
    use serde_json::{Value, json};

    use super::*;

    fn parse(name: &str, spec: Value) -> Result<Rule, RuleError> {
        Rule::new(name, serde_json::from_value(spec).unwrap())
    }

    fn rule(number: usize, prefix: impl AsRef<[u8]>) -> Rule {
        let spec = json!({"prefix_base64": STANDARD.encode(prefix), "require": ["a=1", "a=2"]});
        parse(&number.to_string(), spec).unwrap()
    }

    fn short_key() -> impl Strategy<Value = Vec<u8>> {
        vec(select(vec![0_u8, 1, 255]), 0..4)
    }

    proptest! {
        #[test]
        fn lookups_match_a_linear_search(
            prefixes in btree_set(short_key(), 0..8),
            start in short_key(),
            end in short_key(),
        ) {
            let mut rules = Rules::default();
            for (number, prefix) in prefixes.iter().enumerate() {
                let rule = rule(number, prefix);
                prop_assert_eq!(&parse(&rule.name, json!(rule.spec())).unwrap(), &rule);
                rules.set(rule).unwrap();
            }
            let span = Span::new(start, end).unwrap_or_else(|_| Span::system());
            let covering = rules.iter().filter(|rule| rule.span.covers(&span));
            let innermost = covering.max_by_key(|rule| rule.span.start().len());
            prop_assert_eq!(rules.for_span(&span), innermost);
            let is_partial = |rule: &Rule| rule.span.overlaps(&span) && !rule.span.covers(&span);
            prop_assert_eq!(rules.has_bound_in(&span), rules.iter().any(is_partial));
        }
    }

    #[test]
    fn invalid_rules_are_rejected() {
        for name in ["", "..", "a/b", &"a".repeat(65)] {
            assert!(parse(name, json!({"prefix": "a"})).is_err(), "{name}");
        }
        for spec in [
            json!({}),
            json!({"prefix": "a".repeat(257)}),
            json!({"prefix_base64": "?"}),
            json!({"prefix": "a", "replicas": 0}),
            json!({"prefix": "a", "replicas": 8}),
            json!({"prefix": "a", "require": ["zone"]}),
            json!({"prefix": "a", "leader_preference": ["zone="]}),
            json!({"prefix": "a", "forbid": vec!["zone=a"; 200]}),
            json!({"prefix": "a", "require": ["zone=a"], "forbid": ["zone=a"]}),
        ] {
            assert!(parse("name", spec.clone()).is_err(), "{spec}");
        }
    }

    #[test]
    fn rules_are_unique_and_bounded() {
        let mut rules = Rules::default();
        for number in 0..MAX_RULES {
            rules.set(rule(number, format!("{number}/"))).unwrap();
        }
        let before = rules.clone();
        assert_eq!(rules.set(rule(MAX_RULES, "x")), Err(RuleError::TooMany));
        assert_eq!(
            rules.set(rule(1, "2/")),
            Err(RuleError::PrefixTaken("2".into()))
        );
        rules.set(rule(1, "x")).unwrap();
        rules.set(rule(1, "1/")).unwrap();
        assert_eq!(rules, before);
    }
}
