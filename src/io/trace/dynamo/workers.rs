//! Names for Dynamo's workers, whose ids mean nothing to an operator and change at each start.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use crate::trace::TraceError;

const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;
const MAX_NAME_CHARS: usize = 253;
const ALLOWED: &str = r#"the answer to the frontend's GET /health, or an object such as {"7587883": "decode-0"}"#;

/// The names of workers, by id. A worker without one is named by its id.
#[derive(Debug, Default)]
pub struct WorkerNames(BTreeMap<u64, String>);

/// One endpoint of a worker in the response to `GET /health`.
#[derive(Deserialize)]
struct Instance {
    instance_id: u64,
    /// The endpoint's addresses, keyed by protocol, as in `{"tcp": "10.0.0.7:4100/generate"}`.
    #[serde(default)]
    transport: BTreeMap<String, Value>,
}

impl WorkerNames {
    /// Reads a saved response of the frontend's `GET /health`, or a JSON object that maps ids to names.
    ///
    /// # Errors
    /// The file cannot be read, or is neither of these.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        let file = path.display().to_string();
        let mut text = Vec::new();
        let read = File::open(path).and_then(|it| it.take(MAX_FILE_BYTES).read_to_end(&mut text));
        read.map_err(|source| TraceError::Io { file: file.clone(), source })?;
        Self::parse(&text).map_err(|found| TraceError::Malformed {
            file,
            line: 1,
            field: "the workers".to_owned(),
            found,
            allowed: ALLOWED.to_owned(),
        })
    }

    /// Parses either format. An error describes what was found instead.
    fn parse(text: &[u8]) -> Result<Self, String> {
        let mut fields: BTreeMap<String, Value> = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        let mut names = BTreeMap::new();
        if let Some(instances) = fields.remove("instances") {
            for instance in Vec::<Instance>::deserialize(instances).map_err(|error| error.to_string())? {
                if let Some(address) = instance.transport.get("tcp").and_then(Value::as_str) {
                    let host_and_port = address.split('/').next().unwrap_or(address);
                    names.insert(instance.instance_id, host_and_port.to_owned());
                }
            }
        } else {
            for (id, name) in fields {
                let id = id.parse().map_err(|_| format!("the key {id:?}, which is no worker's id"))?;
                names.insert(id, String::deserialize(name).map_err(|error| error.to_string())?);
            }
        }
        let is_printable =
            |name: &str| (1..=MAX_NAME_CHARS).contains(&name.chars().count()) && !name.contains(char::is_control);
        match names.iter().find(|(_, name)| !is_printable(name)) {
            Some((id, _)) => Err(format!("a name for {id} that is not 1 to {MAX_NAME_CHARS} printable characters")),
            None => Ok(Self(names)),
        }
    }

    pub fn name_of(&self, id: u64) -> String {
        self.0.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }
}
