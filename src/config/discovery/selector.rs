//! Label selectors in Kubernetes' syntax.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const FORM: &str = "allowed KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY or !KEY, separated by commas";
const NAME: &str = "at most 63 letters, digits, '-', '_' and '.', with a letter or digit at both ends";

/// A non-empty set of requirements, all of which a pod's labels must meet. In text, they are separated by commas or
/// spaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector(BTreeSet<Requirement>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Requirement {
    key: String,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Test {
    In(BTreeSet<String>),
    NotIn(BTreeSet<String>),
    Exists,
    IsAbsent,
    Above(i64),
    Below(i64),
}

impl Test {
    fn accepts(&self, value: Option<&String>) -> bool {
        let number = || value?.parse::<i64>().ok();
        match self {
            Self::In(values) => value.is_some_and(|value| values.contains(value)),
            Self::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            Self::Exists => value.is_some(),
            Self::IsAbsent => value.is_none(),
            Self::Above(bound) => number().is_some_and(|number| number > *bound),
            Self::Below(bound) => number().is_some_and(|number| number < *bound),
        }
    }
}

impl Selector {
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|Requirement { key, test }| test.accepts(labels.get(key)))
    }

    /// Whether this selector is certain to match every pod that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let accepts_all = |own: &Requirement| {
            other.values_of(&own.key).is_some_and(|values| values.iter().all(|value| own.test.accepts(Some(value))))
        };
        self.0.iter().all(|own| other.0.contains(own) || accepts_all(own))
    }

    /// Returns the values that this selector allows for `label`, if it lists them.
    fn values_of(&self, label: &str) -> Option<&BTreeSet<String>> {
        self.0.iter().find_map(|requirement| match requirement {
            Requirement { key, test: Test::In(values) } if key == label => Some(values),
            _ => None,
        })
    }

    /// Returns the text of a selector that matches every pod that any selector in `all` matches. It may match other
    /// pods too, and may be empty.
    pub(super) fn union(all: &[&Self]) -> String {
        let widen = |own: &Requirement| {
            if all.iter().all(|other| other.0.contains(own)) {
                return Some(own.clone());
            }
            let values: Vec<_> = all.iter().map(|other| other.values_of(&own.key)).collect::<Option<_>>()?;
            let values = BTreeSet::from_iter(values.into_iter().flatten().cloned());
            Some(Requirement {
                key: own.key.clone(),
                test: if values.contains("") { Test::Exists } else { Test::In(values) },
            })
        };
        Self(all.iter().take(1).flat_map(|first| &first.0).filter_map(widen).collect()).to_string()
    }
}

/// Splits a selector into words and operators.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_special = |c: char| c.is_whitespace() || ",()=!<>".contains(c);
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let length = match first {
            _ if text.starts_with("==") || text.starts_with("!=") => 2,
            _ if is_special(first) => first.len_utf8(),
            _ => text.find(is_special).unwrap_or(text.len()),
        };
        let (token, rest) = text.split_at(length);
        // `empty= role=decode` has two requirements, while `role = decode` has one.
        let ends_value =
            first.is_whitespace() && matches!(tokens[..], [.., before, "=" | "==" | "!="] if before != " ");
        tokens.push(if ends_value {
            ","
        } else if first.is_whitespace() {
            " "
        } else {
            token
        });
        text = rest;
    }
    tokens.retain(|token| *token != " ");
    tokens
}

/// The first requirement, and the tokens after it; `None` if there is no valid one.
fn requirement<'a>(tokens: &'a [&'a str]) -> Option<(&'a str, Test, &'a [&'a str])> {
    let set = |values: &[&str]| values.iter().filter(|it| **it != ",").map(ToString::to_string).collect();
    Some(match tokens {
        ["!", key, rest @ ..] => (key, Test::IsAbsent, rest),
        [key, operator @ ("=" | "==" | "!="), rest @ ..] => {
            let (value, rest) =
                rest.split_first().filter(|(it, _)| **it != ",").map_or(("", rest), |(it, rest)| (*it, rest));
            (key, if *operator == "!=" { Test::NotIn } else { Test::In }(set(&[value])), rest)
        }
        [key, operator @ ("in" | "notin"), rest @ ..] => {
            let rest = rest.strip_prefix(&["("])?;
            let (values, rest) = rest.split_at(rest.iter().position(|token| *token == ")")?);
            let values = Some(set(values)).filter(|values: &BTreeSet<_>| !values.is_empty())?;
            (key, if *operator == "in" { Test::In } else { Test::NotIn }(values), rest.get(1..)?)
        }
        [key, ">", bound, rest @ ..] => (key, Test::Above(bound.parse().ok()?), rest),
        [key, "<", bound, rest @ ..] => (key, Test::Below(bound.parse().ok()?), rest),
        [key, rest @ ..] => (key, Test::Exists, rest),
        [] => return None,
    })
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let shown: String = text.trim().chars().take(80).collect();
        let tokens = tokens(text);
        let mut selector = Self(BTreeSet::new());
        let mut rest = &tokens[..];
        while let Some(start) = rest.iter().position(|token| *token != ",") {
            let parsed = requirement(rest.split_at(start).1).ok_or_else(|| format!("found {shown:?}, {FORM}"))?;
            let (key, test);
            (key, test, rest) = parsed;
            if !is_label_key(key) {
                return Err(format!("found {shown:?}, allowed a key of {NAME}, after an optional DOMAIN/"));
            }
            if let Test::In(values) | Test::NotIn(values) = &test
                && values.iter().any(|value| !value.is_empty() && !is_label_name(value))
            {
                return Err(format!("found {shown:?}, allowed a value of {NAME}"));
            }
            if selector.values_of(key).is_some_and(|earlier| matches!(&test, Test::In(it) if it.is_disjoint(earlier))) {
                return Err(format!("found {key} with two values, which no pod can have; use `{key} in (A,B)`"));
            }
            selector.0.insert(Requirement { key: key.to_owned(), test });
        }
        if selector.0.is_empty() { Err(format!("found no label, {FORM}")) } else { Ok(selector) }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |key, values: &BTreeSet<String>, (one, several)| match &Vec::from_iter(values.iter().cloned())[..] {
            [value] => format!("{key}{one}{value}"),
            values => format!("{key} {several} ({})", values.join(",")),
        };
        let texts = self.0.iter().map(|Requirement { key, test }| match test {
            Test::In(values) => list(key, values, ("=", "in")),
            Test::NotIn(values) => list(key, values, ("!=", "notin")),
            Test::Exists => key.clone(),
            Test::IsAbsent => format!("!{key}"),
            Test::Above(bound) => format!("{key}>{bound}"),
            Test::Below(bound) => format!("{key}<{bound}"),
        });
        f.write_str(&Vec::from_iter(texts).join(","))
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

pub(crate) fn is_label_key(key: &str) -> bool {
    match key.split_once('/') {
        Some((domain, name)) => domain.len() <= 253 && domain.split('.').all(is_dns_label) && is_label_name(name),
        None => is_label_name(key),
    }
}

fn is_label_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || "-_.".contains(c))
}

/// Whether `text` is an RFC 1123 label, which a namespace's name must be.
pub fn is_dns_label(text: &str) -> bool {
    is_label_name(text) && !text.contains(|c: char| c.is_ascii_uppercase() || "_.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_read_as_people_type_them() {
        for (typed, canonical) in [
            (
                " role==decode, ome.io/service=Llama_3.1 empty=\nrole=decode",
                "empty=,ome.io/service=Llama_3.1,role=decode",
            ),
            ("role in (decode, both),tier notin(a,b) !canary", "!canary,role in (both,decode),tier notin (a,b)"),
            ("app = vllm, role != prefill, gpu, index<1", "app=vllm,gpu,index<1,role!=prefill"),
            // This input arises when a shell splits the selector into words, and the flag's parser joins them with
            // spaces.
            ("role in (a, b) x>2", "role in (a,b),x>2"),
        ] {
            let selector: Selector = typed.parse().unwrap();
            assert_eq!((selector.to_string().as_str(), canonical.parse()), (canonical, Ok(selector)));
        }
    }

    #[test]
    fn a_missing_label_meets_only_negative_requirements() {
        let labels = BTreeMap::from([("role".to_owned(), "decode".to_owned()), ("index".to_owned(), "3".to_owned())]);
        let matches = |text: &str| text.parse::<Selector>().unwrap().matches(&labels);
        for text in ["role in (both,decode)", "role!=prefill", "tier!=a", "tier notin (a)", "role", "!tier", "index>2"]
        {
            assert!(matches(text), "{text}");
        }
        for text in ["role notin (decode)", "tier in (a)", "tier", "tier=", "!role", "index<3", "role>0", "role,tier"] {
            assert!(!matches(text), "{text}");
        }
    }
}
