//! Typed access to a JSON object's fields, with errors that name the field.

use std::str::FromStr;

use seam_types::model::InvalidName;
use serde_json::{Map, Value};

use super::WhatIfError;

/// A JSON object that has been checked for unknown fields.
pub(super) struct Fields<'a> {
    at: &'a str,
    map: &'a Map<String, Value>,
}

impl<'a> Fields<'a> {
    pub(super) fn of(at: &'a str, value: &'a Value, known: &[&str]) -> Result<Self, WhatIfError> {
        let map = value.as_object().ok_or_else(|| wrong(at, value, "an object"))?;
        let fields = Self { at, map };
        match map.keys().find(|name| !known.contains(&name.as_str())) {
            None => Ok(fields),
            Some(name) => Err(field_error(fields.path(&shown(name)), "an unknown field", one_of(name, known))),
        }
    }

    pub(super) fn path(&self, name: &str) -> String {
        if self.at == "line" { name.to_owned() } else { format!("{}.{name}", self.at) }
    }

    /// The field's value; a null counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<&'a Value> {
        self.map.get(name).filter(|value| !value.is_null())
    }

    pub(super) fn missing(&self, name: &str, allowed: impl Into<String>) -> WhatIfError {
        field_error(self.path(name), "nothing", allowed)
    }

    /// Converts the field's value with `read`, if the field is present.
    pub(super) fn read<T>(
        &self,
        name: &str,
        allowed: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, WhatIfError> {
        self.get(name).map(|value| read(value).ok_or_else(|| wrong(self.path(name), value, allowed))).transpose()
    }

    pub(super) fn number(&self, name: &str, range: Range) -> Result<Option<f64>, WhatIfError> {
        self.get(name).map(|value| range.number(value, || self.path(name))).transpose()
    }

    pub(super) fn integer(&self, name: &str, low: u32, high: u32) -> Result<Option<u32>, WhatIfError> {
        self.read(name, &format!("a whole number, {low} to {high}"), |value| {
            u32::try_from(value.as_u64()?).ok().filter(|number| (low..=high).contains(number))
        })
    }

    pub(super) fn flag(&self, name: &str) -> Result<bool, WhatIfError> {
        Ok(self.read(name, "true or false", Value::as_bool)?.unwrap_or(false))
    }

    pub(super) fn parsed<T: FromStr<Err = InvalidName>>(&self, name: &str) -> Result<Option<T>, WhatIfError> {
        let text = self.read(name, "text", Value::as_str)?;
        text.map(|text| text.parse().map_err(|error| invalid(self.path(name), &error))).transpose()
    }
}

/// The allowed range of a number, from 0 to `high`. The value 0 itself is allowed only if `zero` is true.
#[derive(Clone, Copy)]
pub(super) struct Range {
    pub(super) zero: bool,
    pub(super) high: f64,
}

impl Range {
    /// Reads `value` as a number in this range. `at` gives the field's path for the error.
    pub(super) fn number(self, value: &Value, at: impl FnOnce() -> String) -> Result<f64, WhatIfError> {
        let fits = |number: &f64| *number <= self.high && (*number > 0.0 || (self.zero && *number == 0.0));
        value.as_f64().filter(fits).ok_or_else(|| wrong(at(), value, self.allowed()))
    }

    pub(super) fn allowed(self) -> String {
        let low = if self.zero { "at least 0" } else { "above 0" };
        let high = if self.high == f64::MAX { String::new() } else { format!(", at most {}", self.high) };
        format!("a number, {low}{high}")
    }
}

pub(super) fn field_error(
    field: impl Into<String>,
    found: impl Into<String>,
    allowed: impl Into<String>,
) -> WhatIfError {
    WhatIfError::Field { field: field.into(), found: found.into(), allowed: allowed.into() }
}

pub(super) fn wrong(field: impl Into<String>, found: &Value, allowed: impl Into<String>) -> WhatIfError {
    field_error(field, shown(&brief(found)), allowed)
}

pub(super) fn invalid(field: impl Into<String>, error: &InvalidName) -> WhatIfError {
    field_error(field, format!("{:?}", error.found), error.allowed)
}

/// Formats a value for an error message. Lists and objects are described only by their size.
fn brief(value: &Value) -> String {
    match value {
        Value::Array(list) => format!("a list of {}", list.len()),
        Value::Object(map) => format!("an object of {} fields", map.len()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

fn shown(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Lists the `known` names, preceded by the closest match if there is one.
pub(super) fn one_of(found: &str, known: &[impl AsRef<str>]) -> String {
    let names: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let all = names.join(", ");
    let nearest = seam_types::suggest::nearest(found, &names, |len| 1 + len / 4);
    nearest.map_or_else(|| format!("one of {all}"), |name| format!("{name} (nearest), or one of {all}"))
}
