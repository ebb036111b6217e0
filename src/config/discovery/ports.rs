//! The ports of a pod's engines: a single port, or a list of ports and ranges.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The maximum number of engines in one pod.
const MAX_PORTS: usize = 64;

/// Ports in the order in which they were written, such as `8000-8007,9000`. Never empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "toml::Value", into = "toml::Value")]
pub struct Ports(Vec<u16>);

impl Deref for Ports {
    type Target = [u16];

    fn deref(&self) -> &[u16] {
        &self.0
    }
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |item: &str| {
            let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port > 0);
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            Some(port(first)?..=port(last)?).filter(|range| !range.is_empty())
        };
        let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
        match Vec::from_iter(ranges.into_iter().flatten().flatten().take(MAX_PORTS + 1)) {
            ports if (1..=MAX_PORTS).contains(&ports.len()) => Ok(Self(ports)),
            _ => Err(format!(
                "found {:?}, allowed 1 to {MAX_PORTS} ports, such as 8000, 8000-8007 or 8000,8100",
                format!("{text:.80}")
            )),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(u16::to_string)).join(","))
    }
}

impl TryFrom<toml::Value> for Ports {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        let text = |value: &toml::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        value.as_array().map_or_else(|| text(&value), |items| Vec::from_iter(items.iter().map(text)).join(",")).parse()
    }
}

impl From<Ports> for toml::Value {
    fn from(ports: Ports) -> Self {
        match ports[..] {
            [only] => i64::from(only).into(),
            _ => ports.to_string().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_a_text_and_a_list_are_read() {
        let read = |toml: &str| Ports::try_from(toml.parse::<toml::Value>().unwrap()).map(|ports| ports.0);
        assert_eq!(read("8000"), Ok(vec![8000]));
        for same in ["'8200-8202, 9'", "[8200, '8201 - 8202', 9]"] {
            assert_eq!(read(same), Ok(vec![8200, 8201, 8202, 9]));
        }
        for wrong in ["0", "-1", "65536", "'9-8'", "'1-65'", "'1,'", "'http'", "[]", "true"] {
            assert!(read(wrong).unwrap_err().contains("allowed 1 to 64 ports"), "{wrong}");
        }
    }
}
