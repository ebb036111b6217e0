//! "Did you mean" suggestions for misspelt names.

/// Only this many characters of a name are compared, because the edit distance takes quadratic time.
const MAX_CHARS: usize = 80;

/// The `known` name with the least edit distance from `found`, if it is close enough. `max_edits` gives the largest
/// distance for a known name of that length.
pub fn nearest<'a>(found: &str, known: &[&'a str], max_edits: fn(usize) -> usize) -> Option<&'a str> {
    let found: String = found.chars().take(MAX_CHARS).collect();
    let (distance, name) = known.iter().map(|name| (strsim::damerau_levenshtein(&found, name), *name)).min()?;
    if distance <= max_edits(name.len()) { Some(name) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_suggested_only_within_the_limit() {
        let known = ["wait", "weight", "retries"];
        assert_eq!(nearest("wiat", &known, |_| 1), Some("wait"));
        assert_eq!(nearest("retrys", &known, |_| 1), None);
        assert_eq!(nearest("retrys", &known, |len| len / 3), Some("retries"));
        assert_eq!(nearest("wait", &[], |_| 1), None);
    }
}
