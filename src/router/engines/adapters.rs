//! The LoRA adapters that compete for the slots of one endpoint.
//!
//! Engines give a free slot to the adapter that has waited longest, and an adapter keeps its slot until its last
//! request ends. The gateway can therefore infer from the order of arrival which adapters are running, long before a
//! poll shows it.

use std::collections::BTreeSet;

use seam_engines::EngineStatus;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::placement::EXPECTED_TOKENS;
use crate::request::{RequestProfile, key_of};

/// The cost of taking an endpoint's last adapter slot, in microseconds. This cost keeps each adapter on a few endpoints
/// until those endpoints are busy, so that other adapters still find free slots.
const LAST_SLOT_US: u64 = 300_000;
/// The assumed time per output token until the endpoint's has been measured, in milliseconds.
const DEFAULT_TOKEN_MS: f64 = 20.0;
/// The key that represents the base model, on engines where the base model also takes a slot.
const BASE: u64 = 0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Slots {
    /// All of the engine's adapters can run at once.
    #[default]
    Enough,
    Scarce {
        count: usize,
        includes_base: bool,
    },
    /// The engine has several adapters, and does not report its limit.
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Adapter {
    key: u64,
    since: Mono,
    /// The sequence numbers of this gateway's requests for the adapter. Empty if the adapter is known only from the
    /// engine's report.
    requests: BTreeSet<u64>,
    has_responded: bool,
}

/// The adapters in use on one endpoint. Their number is bounded by the requests in flight and by the engine's report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Adapters {
    slots: Slots,
    /// The adapters that have a slot, followed by those that are waiting for one.
    in_use: Vec<Adapter>,
}

/// What an engine's status says about its adapters. It applies to each of the engine's ranks.
pub(super) struct AdapterReport {
    slots: Slots,
    /// The keys of the listed adapters that are in use.
    in_use: Vec<u64>,
}

impl AdapterReport {
    pub(super) fn of(status: &EngineStatus) -> Self {
        let listed = || status.models.iter().filter(|model| model.parent.is_some());
        let reported = status.adapter_slots.as_ref().filter(|slots| slots.count > 0);
        let slots = match reported.map(|slots| (slots.count as usize, slots.includes_base)) {
            Some((count, includes_base)) if listed().count() + usize::from(includes_base) > count => {
                Slots::Scarce { count, includes_base }
            }
            None if listed().count() > 1 => Slots::Unknown,
            _ => Slots::Enough,
        };
        let names = reported.into_iter().flat_map(|slots| &slots.in_use);
        let names = names.filter(|name| listed().any(|model| model.id == **name));
        Self { slots, in_use: names.map(|name| key_of(name.as_bytes())).collect() }
    }
}

impl Adapters {
    pub(super) fn report(&mut self, now: Mono, report: &AdapterReport) {
        self.slots = report.slots;
        self.in_use.retain(|adapter| !adapter.requests.is_empty() || report.in_use.contains(&adapter.key));
        for key in &report.in_use {
            self.enter(now, *key);
        }
    }

    /// Counts the request with this sequence number. Returns whether it has to wait for a slot.
    pub fn add(&mut self, now: Mono, demand: &RequestProfile, choice: u64) -> bool {
        let Some(at) = self.key_for(demand).map(|key| self.enter(now, key)) else { return false };
        self.in_use.get_mut(at).into_iter().for_each(|adapter| _ = adapter.requests.insert(choice));
        matches!(self.slots, Slots::Scarce { count, .. } if at >= count)
    }

    /// Records that a response has started, which proves that the request's adapter has a slot.
    pub fn record_response(&mut self, choice: u64) {
        let Some((at, adapter)) = self.find(choice) else { return };
        adapter.has_responded = true;
        if matches!(self.slots, Slots::Scarce { count, .. } if at >= count) {
            self.in_use.get_mut(..=at).into_iter().for_each(|ahead| ahead.rotate_right(1));
        }
    }

    pub fn release(&mut self, choice: u64) {
        if let Some((at, adapter)) = self.find(choice)
            && adapter.requests.remove(&choice)
            && adapter.requests.is_empty()
        {
            self.in_use.remove(at);
        }
    }

    /// The number of this gateway's requests that are waiting for an adapter slot. Their waiting does not mean that the
    /// endpoint is full.
    #[inline]
    pub(super) fn blocked_requests(&self) -> u32 {
        let count = |adapter: &Adapter| adapter.requests.len() as u32;
        match self.slots {
            Slots::Scarce { count: slots, .. } => self.in_use.iter().skip(slots).map(count).sum(),
            Slots::Unknown if self.in_use.iter().any(|adapter| adapter.has_responded) => {
                self.in_use.iter().filter(|adapter| !adapter.has_responded).map(count).sum()
            }
            Slots::Unknown | Slots::Enough => 0,
        }
    }

    /// The cost of a slot for the request, in microseconds.
    #[inline]
    pub(super) fn cost_us(&self, now: Mono, demand: &RequestProfile, token_ms: Option<f64>) -> u64 {
        let (Slots::Scarce { count, .. }, Some(key)) = (self.slots, self.key_for(demand)) else { return 0 };
        let response_us = (EXPECTED_TOKENS as f64 * token_ms.unwrap_or(DEFAULT_TOKEN_MS) * 1e3).min(1e9) as u64;
        let taken = self.in_use.len();
        match self.in_use.iter().position(|adapter| adapter.key == key) {
            // If the request's adapter already has a slot, charge the time for which the next adapter in line has been
            // waiting. Each new request keeps the slot taken for longer, so without this cost a waiting adapter could
            // starve.
            Some(at) if at < count => self.in_use.get(count).map_or(0, |next| now.ms_since(next.since) * 1_000),
            Some(at) => response_us * (at / count) as u64 - response_us / 2,
            None if taken < count => LAST_SLOT_US * (taken + 1) as u64 / count as u64,
            None => response_us * (taken / count) as u64 + LAST_SLOT_US,
        }
    }

    /// The key under which the request needs a slot, if it competes for one.
    #[inline]
    fn key_for(&self, demand: &RequestProfile) -> Option<u64> {
        if demand.route.only_tokenizes() {
            return None;
        }
        match self.slots {
            Slots::Enough => None,
            Slots::Scarce { includes_base: true, .. } => demand.adapter.or(Some(BASE)),
            Slots::Scarce { .. } | Slots::Unknown => demand.adapter,
        }
    }

    /// The position of an adapter, which is appended if it is new.
    fn enter(&mut self, now: Mono, key: u64) -> usize {
        self.in_use.iter().position(|adapter| adapter.key == key).unwrap_or_else(|| {
            self.in_use.push(Adapter { key, since: now, requests: BTreeSet::new(), has_responded: false });
            self.in_use.len() - 1
        })
    }

    fn find(&mut self, choice: u64) -> Option<(usize, &mut Adapter)> {
        self.in_use.iter_mut().enumerate().find(|(_, adapter)| adapter.requests.contains(&choice))
    }
}
