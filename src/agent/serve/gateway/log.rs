//! The records of the newest requests, for `seamctl explain`.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use crate::routing::RequestRecord;

/// The records kept, of a few KB each.
const MAX_REQUESTS: usize = 10_000;

/// One request, whose record grows until it is over.
pub(crate) type Entry = Arc<Mutex<RequestRecord>>;

/// The requests, the newest last.
#[derive(Default)]
pub(crate) struct Log(Mutex<VecDeque<Entry>>);

impl Log {
    pub(super) fn add(&self, record: RequestRecord) -> Entry {
        let entry = Arc::new(Mutex::new(record));
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.push_back(Arc::clone(&entry));
        let oldest = (entries.len() > MAX_REQUESTS).then(|| entries.pop_front());
        drop(entries);
        drop(oldest);
        entry
    }

    /// The requests with one of these request or attempt ids, newest first.
    pub(crate) fn find(&self, names: &[String]) -> Vec<RequestRecord> {
        let entries: Vec<Entry> = self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().cloned().collect();
        let records = entries.iter().filter_map(|entry| {
            let record = entry.lock().unwrap_or_else(PoisonError::into_inner);
            let named =
                names.contains(&record.request_id) || record.tries.iter().any(|attempt| names.contains(&attempt.name));
            named.then(|| record.clone())
        });
        records.take(100).collect()
    }
}
