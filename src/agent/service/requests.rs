//! Looks up a request across the mesh: its gateway has the attempts, and each attempt's prefill host has the decision.

use super::{Service, ServiceError};
use crate::agent::rpc::Question;
use crate::agent::rpc::client::{Said, ask_all};
use crate::cores::console::found::Found;

impl Service {
    /// Finds a request by its request id or by the name of one of its attempts. Queries every member; an unresponsive
    /// member is waited for only once.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn request(&self, name: &str) -> Result<Found, ServiceError> {
        let (agency, links) = self.agency().map(|agency| (agency, &agency.links))?;
        let mut found = Found::default();
        let mut known: Vec<String> = Vec::new();
        let mut asked = vec![name.to_owned()];
        // Gateways return the attempt names, under which prefill hosts store the decisions.
        while !asked.is_empty() {
            found.merge(agency.parts.find_requests(&asked));
            let hosts = links.hosts(|record| !found.not_asked.contains(&record.node)).into_keys();
            for (host, said) in ask_all(links, &agency.node, hosts, &Question::Requests { names: asked.clone() }).await
            {
                match said {
                    Said::Answer(answer) => found.merge(answer),
                    Said::Declined | Said::Nothing => found.not_asked.push(host),
                }
            }
            known.append(&mut asked);
            let tries = found.requests.iter().flat_map(|request| &request.tries).map(|this| &this.name);
            asked = tries.filter(|name| !known.contains(name)).cloned().collect();
        }
        found.not_asked.sort();
        Ok(found)
    }
}
