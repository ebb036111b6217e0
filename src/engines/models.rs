//! The models and adapters that an engine lists on `/v1/models`.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The maximum number of models and adapters kept for one engine.
const MAX_MODELS: usize = 10_000;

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
    /// The `lora_path` with which a request selects this adapter. Engines that read the field list their adapters as
    /// `model:adapter`.
    pub fn lora_path(&self) -> Option<&str> {
        self.id.strip_prefix(self.parent.as_deref()?)?.strip_prefix(':')
    }
}

/// What a list of models reveals about its server.
#[derive(Debug, Default)]
pub struct ListSummary {
    /// The number of models that are not adapters.
    pub(crate) base_models: usize,
    /// The distinct values of `owned_by`.
    pub(crate) owners: BTreeSet<String>,
}

impl ListSummary {
    pub fn of(models: &[Model]) -> Self {
        let mut summary = Self::default();
        for model in models {
            if model.parent.is_none() {
                summary.base_models += 1;
            }
            if !summary.owners.contains(&model.owned_by) {
                summary.owners.insert(model.owned_by.clone());
            }
        }
        summary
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

/// An engine's list of models, cut off at the limit.
#[derive(Debug, Default)]
pub struct ModelList {
    pub models: Vec<Model>,
    /// The number of entries beyond the limit.
    omitted: usize,
}

impl ModelList {
    /// The warning for the operator if the list was cut off.
    pub fn warning(&self) -> Option<String> {
        if self.omitted == 0 {
            return None;
        }
        let listed = MAX_MODELS + self.omitted;
        Some(format!("it lists {listed} models and adapters, but Seam reads only the first {MAX_MODELS}"))
    }
}

/// Parses a response of `/v1/models`, received at `now_s` (seconds since the Unix epoch).
pub fn parse_models(body: &[u8], now_s: u64) -> Result<ModelList, String> {
    #[derive(Deserialize)]
    struct Response {
        /// Required, but Ollama sends null while it has no model.
        #[serde(deserialize_with = "Option::deserialize")]
        data: Option<Entries>,
    }
    let response: Response = serde_json::from_slice(body).map_err(|error| format!("not a list of models: {error}"))?;
    let Some(Entries(mut list)) = response.data else { return Ok(ModelList::default()) };
    for model in &mut list.models {
        model.created = now_s;
    }
    Ok(list)
}

/// One entry as a server sends it. Only `id` is required, because it is the one field on which all servers agree. Any
/// other field counts as missing if it has an unexpected type.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    id: Value,
    owned_by: Value,
    root: Value,
    parent: Value,
    max_model_len: Value,
}

impl Entry {
    fn into_model(self) -> Option<Model> {
        Some(Model {
            id: into_text(self.id)?,
            created: 0,
            owned_by: into_text(self.owned_by).unwrap_or_default(),
            root: into_text(self.root),
            parent: into_text(self.parent),
            max_model_len: self.max_model_len.as_u64(),
        })
    }
}

fn into_text(value: Value) -> Option<String> {
    if let Value::String(text) = value { Some(text) } else { None }
}

/// Reads entries up to the limit, and only counts the rest, so that those take no memory.
struct Entries(ModelList);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(ModelList::default()))
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while self.0.models.len() < MAX_MODELS {
            let Some(entry) = entries.next_element::<Entry>()? else { return Ok(self) };
            self.0.models.push(entry.into_model().ok_or_else(|| A::Error::custom("an entry has no `id`"))?);
        }
        while entries.next_element::<IgnoredAny>()?.is_some() {
            self.0.omitted += 1;
        }
        Ok(self)
    }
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
        let found = parse_models(body, 5).unwrap().models;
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
        assert_eq!(parse_models(loose, 0).unwrap().models, [Model { id: "m".to_owned(), ..Model::default() }]);
        assert_eq!(parse_models(br#"{"data": null}"#, 0).unwrap().models, []);
    }

    fn list_of(count: usize) -> ModelList {
        let entries = Vec::from_iter((0..count).map(|number| serde_json::json!({"id": number.to_string()})));
        parse_models(serde_json::json!({"data": entries}).to_string().as_bytes(), 0).unwrap()
    }

    #[test]
    fn a_list_of_models_is_cut_off_only_beyond_the_limit_and_with_a_warning() {
        let full = list_of(10_000);
        assert_eq!((full.models.len(), full.warning()), (10_000, None));
        let cut = list_of(10_002);
        assert_eq!(cut.models, full.models);
        assert_eq!(cut.warning().unwrap(), "it lists 10002 models and adapters, but Seam reads only the first 10000");
    }
}
