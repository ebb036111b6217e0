//! The models and adapters that an engine lists on `/v1/models`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The maximum number of models and adapters kept for one engine.
const MAX_MODELS: usize = 1_000;

/// A model or LoRA adapter, with the fields of OpenAI's model list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Model {
    /// The name that requests use.
    pub id: String,
    /// The time at which the model was first seen, in seconds since the Unix epoch.
    pub created: u64,
    /// The owner that the engine names.
    pub owned_by: String,
    /// The path or repository that the model was loaded from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root: Option<String>,
    /// The base model of an adapter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The context length in tokens, prompt and output together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_model_len: Option<u64>,
}

impl Model {
    /// Whether this is the adapter that a request selects with this `lora_path`. Engines that read the field list their
    /// adapters as `model:adapter`.
    pub fn is_selected_by(&self, lora_path: &str) -> bool {
        let own = self.parent.as_deref().and_then(|parent| self.id.strip_prefix(parent)?.strip_prefix(':'));
        own == Some(lora_path)
    }
}

/// The limit on the LoRA adapters in one batch. A request for an adapter beyond the limit waits, and other requests
/// overtake it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AdapterSlots {
    /// The slots of each rank.
    pub count: u32,
    /// Requests for the base model take a slot too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub includes_base: bool,
    /// The adapters that have running or waiting requests. Empty unless the engine has a single rank and reports its
    /// adapters by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub in_use: Vec<String>,
}

/// Parses a response of `/v1/models`, received at `now_s` (seconds since the Unix epoch).
pub fn parse_models(body: &[u8], now_s: u64) -> Result<Vec<Model>, String> {
    #[derive(Deserialize)]
    struct List {
        /// Required, but Ollama sends null while it has no model.
        #[serde(deserialize_with = "Option::deserialize")]
        data: Option<Vec<Value>>,
    }
    let list: List = serde_json::from_slice(body).map_err(|error| format!("not a list of models: {error}"))?;
    // Require only `id`, the one field on which all servers agree. Treat any other field as missing if it has an
    // unexpected type.
    let model = |entry: &Value| {
        let text = |name| entry.get(name).and_then(Value::as_str).map(str::to_owned);
        Some(Model {
            id: text("id")?,
            created: now_s,
            owned_by: text("owned_by").unwrap_or_default(),
            root: text("root"),
            parent: text("parent"),
            max_model_len: entry.get("max_model_len").and_then(Value::as_u64),
        })
    };
    let entries = list.data.iter().flatten().take(MAX_MODELS);
    entries.map(|entry| model(entry).ok_or_else(|| "not a list of models: an entry has no `id`".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_keep_the_fields_that_clients_use() {
        let body = br#"{"object": "list", "data": [
            {"id": "m", "object": "model", "created": 7, "owned_by": "vllm", "root": "/m", "parent": null,
             "max_model_len": 1024, "permission": [{"id": "modelperm-1"}]},
            {"id": "m-lora", "created": 7, "owned_by": "vllm", "parent": "m"}]}"#;
        let found = parse_models(body, 5).unwrap();
        let names: Vec<_> = found.iter().map(|model| (model.id.as_str(), model.created)).collect();
        assert_eq!(names, [("m", 5), ("m-lora", 5)]);
        assert_eq!((found[0].max_model_len, found[1].parent.as_deref()), (Some(1024), Some("m")));
        for other in ["[]", "{}", r#"{"data": [1]}"#, "<html>"] {
            assert!(parse_models(other.as_bytes(), 5).unwrap_err().starts_with("not a list of models"), "{other}");
        }
    }

    #[test]
    fn only_the_id_of_a_model_is_required() {
        let loose = br#"{"data": [{"id": "m", "created": "today", "owned_by": null, "max_model_len": -1}]}"#;
        assert_eq!(parse_models(loose, 0).unwrap(), [Model { id: "m".to_owned(), ..Model::default() }]);
        assert_eq!(parse_models(br#"{"data": null}"#, 0).unwrap(), []);
    }
}
