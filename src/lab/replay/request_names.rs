//! Finds a recorded request by the id that its client knows.
//!
//! A gateway names a request `seam-` and 16 hexadecimal digits, and appends `-ID` if the client sent an id. An agent
//! records that name with `.ATTEMPT` appended. In stored journals, a name may begin with
//! `NODE.GENERATION.gNUMBER` instead.

use std::collections::BTreeMap;

use seam_journal::{Entry, Said};
use seam_router::{Input, RequestRecord, is_id_of, loggable_id};
use seam_types::model::{InvalidName, RequestId};

use super::journal::{History, Life, What};
use super::routing::{RoutingEntry, RoutingLogs};

/// The maximum number of requests that are explained for one id, which a client may have used many times.
const MAX_EXPLAINED: usize = 64;

/// Translates the `id` by which a client knows a request to the id under which the journals recorded it.
///
/// # Errors
/// The id is empty.
pub fn recorded_id(logs: &RoutingLogs, id: &str) -> Result<RequestId, InvalidName> {
    let id = id.trim();
    // Maps the number of each request, hedged copy or continuation in flight to the name of the original client
    // request.
    let mut in_flight = BTreeMap::<u64, String>::new();
    let mut found = None;
    logs.read(|file, entry| match entry {
        RoutingEntry::Snapshot { lost: 0, .. } if file.follows_previous => {}
        RoutingEntry::Snapshot { .. } => in_flight.clear(),
        RoutingEntry::Step { input, .. } => match input {
            Input::Begin { request, name, .. } => _ = in_flight.insert(request, name),
            Input::Copy { request, name, origin }
            | Input::Hedge { request, name, origin }
            | Input::Continue { request, name, origin, .. } => {
                let Some(original) = in_flight.get(&origin).cloned() else { return };
                // Also match `id` against the copy's name. If a hedged copy won, the response id that the client saw is
                // derived from that name.
                if without_attempt(id).is_some_and(|id| is_id_of(id, &name)) {
                    found = Some(original.clone());
                }
                in_flight.insert(request, original);
            }
            Input::End(request) | Input::Cancel(request) => _ = in_flight.remove(&request),
            _ => {}
        },
        RoutingEntry::Response { request, ids, .. } => {
            if ids.iter().any(|own| own == id) {
                found = in_flight.get(&request).cloned();
            }
        }
        RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => {}
    });
    RequestId::new(found.as_deref().unwrap_or(id)).or_else(|_| RequestId::new(&loggable_id(id)))
}

/// The record of the request whose recorded id is `id`. Of several, it is the one that arrived nearest to `at_ms`, or
/// else the newest.
#[must_use]
pub fn request_record(logs: &RoutingLogs, id: &str, at_ms: Option<u64>) -> Option<RequestRecord> {
    let at_ms = at_ms.unwrap_or(u64::MAX);
    let mut nearest = None::<RequestRecord>;
    logs.read(|_, entry| {
        if let RoutingEntry::Request { record, .. } = entry
            && (record.request_id == id || record.tries.iter().any(|attempt| is_attempt(&attempt.name, id)))
            && nearest.as_ref().is_none_or(|known| record.ts.abs_diff(at_ms) < known.ts.abs_diff(at_ms))
        {
            nearest = Some(*record);
        }
    });
    nearest
}

/// When the first request with this id arrived or was decided, in milliseconds since the Unix epoch.
#[must_use]
pub fn request_time(history: &History, logs: &RoutingLogs, id: &str) -> Option<u64> {
    let mut arrival = None;
    logs.read(|_, entry| {
        if let RoutingEntry::Step { now, input: Input::Begin { name, .. }, .. } = entry
            && is_request(&name, id)
        {
            arrival.get_or_insert(now.wall_ms);
        }
    });
    let decides = |output: &Said| match output {
        Said::Decided(record) => record.request_id.as_ref().is_some_and(|name| is_attempt(name.as_str(), id)),
        _ => false,
    };
    arrival.or_else(|| {
        history.lives().iter().flat_map(Life::items).find_map(|item| match item.what {
            What::Entry(Entry::Turn(turn)) if turn.said.iter().any(decides) => Some(turn.now.wall_ms),
            _ => None,
        })
    })
}

/// Adds a request that has the wanted id. The newest are kept, because the user most likely wants to see those.
pub(super) fn keep_newest<T>(explained: &mut Vec<T>, request: T) {
    if explained.len() >= MAX_EXPLAINED {
        explained.remove(0);
    }
    explained.push(request);
}

/// Whether `id` refers to the request that a gateway recorded as `name`, or to one of that request's attempts.
pub(super) fn is_request(name: &str, id: &str) -> bool {
    name == id || without_attempt(id).is_some_and(|id| is_id_of(id, name)) || has_client_id(name, id)
}

/// Whether `id` refers to the attempt that an agent recorded as `name`, or to the request that the attempt belongs to.
pub(super) fn is_attempt(name: &str, id: &str) -> bool {
    name == id
        || client_id_of_attempt(name).is_some() && is_id_of(id, name)
        || without_attempt(name).is_some_and(|name| name == id && client_id(name).is_some() || has_client_id(name, id))
}

fn has_client_id(name: &str, id: &str) -> bool {
    client_id(name).is_some_and(|logged| logged == loggable_id(id))
}

fn client_id_of_attempt(name: &str) -> Option<&str> {
    client_id(without_attempt(name)?)
}

/// Extracts the client's request id from a recorded name. The result is empty if the client sent no id, and `None` if
/// the name was not generated by a gateway.
fn client_id(name: &str) -> Option<&str> {
    if let Some(rest) = name.strip_prefix("seam-") {
        let (digits, id) = rest.split_once('-').unwrap_or((rest, ""));
        if digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Some(id);
        }
    }
    name.match_indices(".g").find_map(|(at, mark)| {
        let (_, generation) = name.get(..at)?.rsplit_once('.')?;
        let rest = name.get(at + mark.len()..)?;
        let (number, id) = rest.split_once('-').unwrap_or((rest, ""));
        if is_number(generation) && is_number(number) { Some(id) } else { None }
    })
}

fn without_attempt(name: &str) -> Option<&str> {
    name.rsplit_once('.').filter(|(_, attempt)| is_number(attempt)).map(|(request, _)| request)
}

fn is_number(text: &str) -> bool {
    text.parse::<u64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_id_finds_a_request() {
        let request = "vm-1.gpu.17.g5-chat-9.2";
        let attempt = "vm-1.gpu.17.g5-chat-9.2.1";
        for id in ["chat-9.2", request, attempt, "chatcmpl-vm-1.gpu.17.g5-chat-9.2.1"] {
            assert!(is_request(request, id) && is_attempt(attempt, id), "{id}");
        }
        for id in ["9.2", "chat-9", "chat-9.2.1", "vm-1.gpu.17.g5"] {
            assert!(!is_request(request, id) && !is_attempt(attempt, id), "{id}");
        }
        assert!(is_attempt("seam-00c0ffee00c0ffee.1", "seam-00c0ffee00c0ffee"));
        assert!(is_attempt("seam-00c0ffee00c0ffee-chat-9.2.1", "chat-9.2"));
        assert!(!is_request("seam-00c0ffee00c0ffee-chat-9.2", "9.2"));
        assert!(is_attempt("g0.17.g5.1", "g0.17.g5"));
        assert!(is_attempt("g0.17.g5-Root_1_abc.1", "Root=1/abc"));
        assert!(!is_attempt("job.1", "job"), "another caller's ids have no attempts");
    }
}
