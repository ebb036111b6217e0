//! Parses engine versions, which determine the features that an engine supports.

use std::fmt;

/// Major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl Version {
    /// Parses the numbers at the start of a version such as `0.11.0rc2+cpu`. Returns `None` for `0.1.dev…` and `0.0.0`,
    /// which builds from untagged sources report.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().trim_start_matches('v');
        let numbers = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next()?;
        let mut numbers = numbers.split('.').map_while(|number| number.parse().ok());
        Some(Self(numbers.next()?, numbers.next()?, numbers.next().unwrap_or(0))).filter(|it| *it >= Self(0, 2, 0))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_are_ignored_and_untagged_builds_have_no_version() {
        for (text, expected) in [
            ("0.32.0", Some(Version(0, 32, 0))),
            ("v0.11.1rc2+cpu", Some(Version(0, 11, 1))),
            ("0.5.23.post1", Some(Version(0, 5, 23))),
            ("1.0.dev3", Some(Version(1, 0, 0))),
            ("0.1.dev9876+gabcdef", None),
            ("dev", None),
            ("", None),
        ] {
            assert_eq!(Version::parse(text), expected, "{text}");
        }
        assert!(Version(0, 9, 2) < Version(0, 11, 0));
    }
}
