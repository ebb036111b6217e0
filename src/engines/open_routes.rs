//! The paths that `gateway.forward` opens to clients. An entry is either an exact path, or a prefix that opens every
//! path below it.
//!
//! A prefix never opens an engine's administrative routes. Nor does it open an ambiguous path, which the engine or a
//! proxy in front of it could interpret as a different path.

use serde::{Deserialize, Serialize};

const MAX_PATH_BYTES: usize = 1_024;

/// Words that mark a path as administrative. In vLLM, SGLang, Ollama, llama.cpp or LiteLLM, a path with one of these
/// words changes the server or shows its settings.
const ADMINISTRATIVE_WORDS: &str = "\
    abort adapter adapters admin cache checkpoint config continue copy corpora corpus create delete destroy dump \
    dumper fault flush gc health hicache info init key keys kv load loads logging lora loras memory metrics pause \
    paused profile props pull push record reset resume role rpc scale scaling session shutdown sleep sleeping slots \
    slow state trace unload update wake wakeup weight weights world";

/// An entry of `gateway.forward`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "allowed a path, or { path = PATH, all_engines = true }")]
pub enum ForwardEntry {
    Path(String),
    Table {
        path: String,
        /// A request other than a GET goes to all engines of its model.
        #[serde(default)]
        all_engines: bool,
    },
}

impl ForwardEntry {
    pub fn path(&self) -> &str {
        let (Self::Path(path) | Self::Table { path, .. }) = self;
        path
    }

    fn opens(&self, path: &str) -> bool {
        match self.path().strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix) && administrative_word(path).is_none(),
            None => self.path() == path,
        }
    }
}

/// Whether `entry` is a path, or a prefix followed by `/*`.
pub fn is_valid_entry(entry: &str) -> bool {
    entry == "/*" || is_plain(entry.strip_suffix("/*").unwrap_or(entry))
}

/// Whether one of these entries opens `path`.
pub fn is_open(entries: &[ForwardEntry], path: &str) -> bool {
    is_plain(path) && entries.iter().any(|entry| entry.opens(path))
}

/// Whether one of these entries sends an open `path` to all engines.
pub fn goes_to_all(entries: &[ForwardEntry], path: &str) -> bool {
    entries.iter().filter(|entry| entry.opens(path)).any(|entry| match entry {
        ForwardEntry::Table { all_engines, .. } => *all_engines,
        // Send changes to text-to-speech voices to all engines, so that every engine has every voice. If only one
        // engine had a voice, the gateway could not find that engine later, because the others respond to an unknown
        // voice with 400, as they do to any invalid request.
        ForwardEntry::Path(_) => path == "/v1/audio/voices" || path.starts_with("/v1/audio/voices/"),
    })
}

/// Explains why `path` is closed although it is below one of these prefixes.
pub fn why_closed(entries: &[ForwardEntry], path: &str) -> Option<String> {
    let entry = entries
        .iter()
        .map(ForwardEntry::path)
        .find(|entry| entry.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix)))?;
    let reason = if is_plain(path) {
        format!("`{}` marks a route that administers an engine; list its exact path", administrative_word(path)?)
    } else {
        "it is too long, or has an escape, a special character, or an empty or dot segment".to_owned()
    };
    Some(format!("{entry} in gateway.forward leaves it closed, because {reason}"))
}

/// Whether every server reads the path in the same way: it has no escape, no parameter, and no empty or dot segment.
fn is_plain(path: &str) -> bool {
    let is_segment = |segment: &str| {
        !segment.bytes().all(|byte| byte == b'.')
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~:@+,=".contains(&byte))
    };
    path.len() <= MAX_PATH_BYTES && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment))
}

/// The first word of `path` that marks it as administrative.
pub fn administrative_word(path: &str) -> Option<&str> {
    let mut words = path.split(|letter: char| !letter.is_ascii_alphanumeric());
    words.find(|word| ADMINISTRATIVE_WORDS.split_whitespace().any(|known| known.eq_ignore_ascii_case(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The routes of vLLM 0.36 and SGLang 1.0.1 that change an engine, or show its settings.
    const ADMINISTRATIVE: &str = "\
        /abort_request /abort_requests /add_external_corpus /begin_weight_update /checkpoint/prepare /close_session \
        /collective_rpc /configure_logging /continue_generation /destroy_weights_update_group /dumper/configure \
        /dump_expert_distribution_record /finish_weight_update /freeze_gc /get_weights_by_name /get_weights_checksum \
        /get_remote_instance_transfer_engine_info /hicache/storage-backend/clear /init_weight_transfer_engine \
        /is_paused /kv_event_sources /list_external_corpora /load_lora_adapter /metrics /open_session /pause \
        /pause_generation /pd_role_switch /release_kv_cache_memory /release_memory_occupation /reset_mm_cache \
        /reset_prefix_cache /resume /scale_elastic_ep /send_weights_to_remote_instance /server_info \
        /set_internal_state /set_trace_level /sleep /slow_down /start_expert_distribution_record /start_profile \
        /stop_profile /unified-cache/external-linker /update_weights_from_disk /v1/fault_tolerance/apply \
        /v1/load_lora_adapter /v1/merge_lora_weights /v1/set_lora /v1/unload_lora_adapter /wake_up /weight_checker";

    #[test]
    fn only_its_exact_path_opens_an_administrative_route() {
        for path in ADMINISTRATIVE.split_whitespace() {
            assert!(!is_open(&["/*".into(), "/v1/*".into()].map(ForwardEntry::Path), path), "{path}");
            assert!(is_open(&[ForwardEntry::Path(path.into())], path), "{path}");
        }
    }

    #[test]
    fn voices_go_to_all_engines_unless_their_entry_says_otherwise() {
        let voices = "/v1/audio/voices";
        let all = [ForwardEntry::Path("/v1/*".to_owned())];
        assert!(goes_to_all(&all, voices) && !goes_to_all(&all, "/v1/videos"));
        assert!(!goes_to_all(&[ForwardEntry::Table { path: voices.to_owned(), all_engines: false }], voices));
    }

    #[test]
    fn a_prefix_opens_only_plain_paths_below_it() {
        let entries = [ForwardEntry::Path("/v1/videos/*".to_owned())];
        assert!(is_open(&entries, "/v1/videos/video_gen_1f/content"));
        for rest in ["", "x", "/", "/../x", "/./x", "//x", "/%2e%2e/x", "/a%2fb", "/..;/x", "/a\\..\\x", "/SLEEP"] {
            assert!(!is_open(&entries, &format!("/v1/videos{rest}")), "{rest}");
        }
    }

    #[test]
    fn an_entry_is_a_plain_path_with_a_star_only_as_its_last_segment() {
        assert!(["/*", "/v1/videos", "/v1/videos/*"].into_iter().all(is_valid_entry));
        for entry in ["", "/", "*", "v1/x", "/v1/x*", "/*/x", "/v1/../x", "/x?y", "/x/", "POST /x"] {
            assert!(!is_valid_entry(entry), "{entry}");
        }
    }
}
