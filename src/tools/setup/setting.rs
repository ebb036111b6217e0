//! Parses and applies a `KEY=VALUE` configuration setting from the command line.

use std::str::FromStr;

use toml::{Table, Value};

/// `section.key=value`. The value is parsed as TOML, or else taken as a string.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    tables: Vec<String>,
    key: String,
    value: Value,
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse = || "allowed KEY=VALUE, such as decode.max_sessions=256; see `seamctl files config`".to_owned();
        let (dotted, value) = text.split_once('=').ok_or_else(refuse)?;
        let mut tables: Vec<String> = dotted.split('.').map(|part| part.trim().to_owned()).collect();
        let is_word = |part: &String| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || "_-".contains(c));
        if !tables.iter().all(is_word) {
            return Err(refuse());
        }
        let key = tables.pop().ok_or_else(refuse)?;
        // No key takes a date, so treat a value that looks like one as a string.
        let typed = value.trim().parse().ok().filter(|typed: &Value| !typed.is_datetime());
        Ok(Self { tables, key, value: typed.unwrap_or_else(|| value.trim().into()) })
    }
}

impl Setting {
    /// The dotted key.
    #[must_use]
    pub fn key(&self) -> String {
        self.tables.iter().flat_map(|table| [table, "."]).chain([self.key.as_str()]).collect()
    }

    /// Sets the key in `table`. Fails if one of the key's parents exists but is not a table, and returns the name of
    /// the first such parent.
    pub(super) fn apply(&self, mut table: &mut Table) -> Result<(), &str> {
        for name in &self.tables {
            table = table.entry(name).or_insert_with(|| Table::new().into()).as_table_mut().ok_or(name.as_str())?;
        }
        table.insert(self.key.clone(), self.value.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_toml_or_else_text() {
        for (typed, expected) in [
            ("a.b=256", "a.b = 256"),
            (" a.b = true ", "a.b = true"),
            ("a.b=0.0.0.0:7986", "a.b = '0.0.0.0:7986'"),
            ("a.b=[::]:7986", "a.b = '[::]:7986'"),
            ("a.b=[\"x\", \"y\"]", "a.b = ['x', 'y']"),
            ("a.b.c=2026-11-30", "a.b.c = '2026-11-30'"),
            ("a.b=http://h/?x=1", "a.b = 'http://h/?x=1'"),
            ("a.b=1\nc=2", "a.b = \"1\\nc=2\""),
        ] {
            let mut table = Table::new();
            typed.parse::<Setting>().unwrap().apply(&mut table).unwrap();
            assert_eq!(table, expected.parse::<Table>().unwrap(), "{typed}");
        }
        for typed in ["", "a.b", "=1", "a..b=1", "a b=1", "rails[0].name=x"] {
            assert!(typed.parse::<Setting>().unwrap_err().starts_with("allowed KEY=VALUE"), "{typed}");
        }
    }
}
