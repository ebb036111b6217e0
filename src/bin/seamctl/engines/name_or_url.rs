//! An argument that names a member or an engine, or gives an engine's URL.

use std::str::FromStr;

use anyhow::anyhow;
use seam_config::EngineUrl;
use seam_router::EngineView;
use seam_tools::client::Client;
use seam_types::model::NodeName;

use crate::exit::Failure;

#[derive(Clone)]
pub(crate) enum NameOrUrl {
    Name(NodeName),
    Url(EngineUrl),
}

impl FromStr for NameOrUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse::<NodeName>() {
            Ok(name) => Ok(Self::Name(name)),
            Err(_) if text.contains("://") => text.parse().map(Self::Url),
            Err(_) if text.contains(':') => format!("http://{text}").parse().map(Self::Url),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl NameOrUrl {
    pub(crate) async fn resolve(self, client: &Client) -> Result<NodeName, Failure> {
        let url = match self {
            Self::Name(name) => return Ok(name),
            Self::Url(url) => url.to_string(),
        };
        let engines: Vec<EngineView> = client.get(super::PATH).await?;
        let name = engines.into_iter().find(|engine| engine.url == url).map(|engine| engine.name);
        name.ok_or_else(|| Failure::failed(anyhow!("no engine has the URL {url}; seamctl engines lists their names")))
    }
}
