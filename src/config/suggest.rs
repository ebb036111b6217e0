//! "Did you mean" suggestions for unknown keys.

use seam_types::suggest::nearest;

/// Formats the error for the key `unknown`. It lists the `known` keys, and suggests the most similar one if that is
/// close enough.
pub fn unknown_key(unknown: &str, known: &[&str]) -> String {
    let unknown: String = unknown.chars().take(80).collect();
    let nearest = nearest(&unknown, known, |len| len.max(4) / 2);
    let hint = nearest.map(|name| format!("; did you mean `{name}`?")).unwrap_or_default();
    format!("unknown key `{unknown}`{hint} (known: {})", known.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_known_key_is_suggested_only_when_it_is_near() {
        let known = ["interval", "payload", "budget_per_s"];
        assert!(unknown_key("intervall", &known).contains("did you mean `interval`?"));
        assert!(unknown_key("budget", &known).contains("known: interval, payload, budget_per_s"));
        assert!(!unknown_key("zzzzzzzz", &known).contains("did you mean"));
        assert!(unknown_key("x", &[]).starts_with("unknown key `x`"));
    }
}
