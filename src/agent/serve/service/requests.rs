//! What became of a request: its gateway knows every try, and each try's prefill host why it decided so.

use super::{Service, ServiceError};
use crate::agent::serve::console::{Said, ask_all};
use crate::agent::serve::questions::Question;
use crate::api::Found;

impl Service {
    /// What is known of a request, by its client's name of it or by that of one of its tries: every member is
    /// asked, and one that does not answer is waited for once.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn request(&self, name: &str) -> Result<Found, ServiceError> {
        let (agency, links) = self.agency().map(|agency| (agency, &agency.links))?;
        let mut found = Found::default();
        let mut known: Vec<String> = Vec::new();
        let mut asked = vec![name.to_owned()];
        // Gateways know the names of tries, and prefill hosts know decisions by those.
        while !asked.is_empty() {
            found.merge(links.find_requests(&asked));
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
