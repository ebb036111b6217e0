//! How the ids that a client holds relate to the names under which engines, agents and journals know its request.

/// The maximum length of a client's id inside an attempt's name. With the node name and counters added, it fits the
/// limit of 256 bytes.
const MAX_LOGGED_CHARS: usize = 128;

/// A client's id as part of a name: truncated, and with an underscore for each character that is special in logs, URLs
/// or KV transfer ids.
pub fn loggable_id(id: &str) -> String {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || "-_.:".contains(letter) { letter } else { '_' };
    id.chars().take(MAX_LOGGED_CHARS).map(plain).collect()
}

/// Whether `id` is this name, or a response id that an engine has derived from it, such as `chatcmpl-NAME`.
pub fn is_id_of(id: &str, name: &str) -> bool {
    id.strip_suffix(name).is_some_and(|prefix| {
        let is_word = prefix.chars().all(|letter| letter.is_ascii_lowercase() || matches!(letter, '-' | '_'));
        prefix.is_empty() || is_word && prefix.ends_with(['-', '_'])
    })
}
