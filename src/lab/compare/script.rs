//! The seeded input of a run.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::case::Case;
use super::error::CompareError;
use super::faults::Schedule;
use super::requests::Request;

/// The requests and faults of a run, identical for every policy.
pub(super) struct Script<'a> {
    pub(super) case: Case<'a>,
    pub(super) seed: u64,
    pub(super) schedule: Schedule,
    pub(super) requests: Vec<Request>,
}

impl<'a> Script<'a> {
    pub(super) fn new(case: Case<'a>, seed: u64) -> Result<Self, CompareError> {
        let schedule = Schedule::draw(&case, &mut ChaCha8Rng::seed_from_u64(!seed));
        let requests = case.requests(&schedule, &mut ChaCha8Rng::seed_from_u64(seed))?;
        Ok(Self { case, seed, schedule, requests })
    }
}
