//! The distribution of request arrivals, and what a client does once it has a lease.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use seam_types::fault::gauss;
use seam_types::model::WorkloadName;

/// A stream of requests at every prefill host: Poisson arrivals, log-normal sizes.
#[derive(Clone, Debug)]
pub struct Arrivals {
    /// Requests per second at each prefill host, above 0.
    pub per_s: f64,
    /// The classes, each with its relative weight.
    pub classes: Vec<(WorkloadName, f64)>,
    /// The median request size, in bytes.
    pub median_bytes: u64,
    /// The standard deviation of the size's natural logarithm.
    pub sigma: f64,
    /// The smallest and the largest size, in bytes.
    pub limits_bytes: (u64, u64),
    /// The time at which arrivals stop, in milliseconds.
    pub until_ms: u64,
}

/// The client's next step once a request has its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Transfer the request's bytes after a delay.
    Transfer {
        /// The delay, in milliseconds.
        after_ms: u64,
    },
    /// Do nothing, and let the lease expire.
    Hold,
}

impl Arrivals {
    /// Draws the class and size of one request.
    pub(super) fn draw(&self, rng: &mut ChaCha8Rng) -> Option<(WorkloadName, u64)> {
        let total: f64 = self.classes.iter().map(|(_, weight)| weight).sum();
        let mut at = rng.random::<f64>() * total;
        let drawn = self.classes.iter().find(|(_, weight)| {
            at -= weight;
            at < 0.0
        });
        let size = self.median_bytes as f64 * libm::exp(self.sigma * gauss(0.0, 1.0, rng));
        let (min, max) = self.limits_bytes;
        Some((drawn.or(self.classes.last())?.0.clone(), (size as u64).clamp(min, max)))
    }
}
