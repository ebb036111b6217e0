//! Seam is an OpenAI-compatible gateway for fleets of vLLM and SGLang engines, disaggregated or not. It routes around
//! gray failures and explains every choice. With an agent on each host it also measures the network, and decides
//! whether *this path* should carry *this class of request* right now.
//!
//! This library is the part of Seam that other programs may use: it starts an agent, reads and replays journals, and
//! makes decisions offline. The code is in the crates below `src/`, which `docs/design/architecture.md` describes. They
//! may change in any commit.
//!
//! A core is a deterministic state machine. It reads no clock, draws no random number, opens no socket and iterates no
//! hash map: every input arrives through [`core::Core::step`], so replaying recorded inputs gives the same outputs.
//! Without the default feature `agent`, the library has only [`core`], [`model`], [`policy`] and [`whatif`], and does not
//! depend on tokio.
//!
//! # Stability
//!
//! The names that the manual and the examples here use are stable. Other items, and the fields and variants of types,
//! may change in any release.

pub use seam_cores::policy;
#[cfg(feature = "agent")]
pub use seam_journal as journal;
pub use seam_types::{core, model};

/// Runs an agent or a gateway in this process.
#[cfg(feature = "agent")]
pub mod agent {
    pub use seam_daemon::{Agent, StartError};
}

/// The configuration with which an agent is started.
#[cfg(feature = "agent")]
pub mod config {
    pub use seam_config::{Config, ConfigError, Problem};
}

/// The experiments of the published prototype, and their charts.
#[cfg(feature = "agent")]
pub mod eval {
    /// Draws bar charts as SVG.
    ///
    /// ```
    /// use seam::eval::chart::{Axis, BarChart, BarSeries};
    ///
    /// let chart = BarChart::new("Right choices", Axis::new("requests (%)").range(0.0, 100.0))
    ///     .groups(["gray failure", "flapping"])
    ///     .series(BarSeries::new("Seam", 0, [Some(95.5), Some(82.6)]))
    ///     .series(BarSeries::new("round robin", 1, [Some(50.0), None]))
    ///     .footnote("n = 67 and 23");
    /// assert!(chart.to_svg()?.starts_with("<svg"));
    /// # Ok::<(), seam::eval::chart::ChartError>(())
    /// ```
    pub mod chart {
        pub use seam_lab::eval::chart::{Axis, BarChart, BarSeries, ChartError};
    }

    /// Plays the prototype's scenarios.
    ///
    /// ```
    /// use seam::eval::scenario::{DEFAULT_SEED, ScenarioName, named, run};
    /// use seam::model::Profile;
    ///
    /// let gray = named(ScenarioName::E).unwrap();
    /// let result = run(&gray, Profile::Mesh, DEFAULT_SEED);
    /// let release = result.summary.routes.last().unwrap();
    /// assert_eq!(release.chosen.as_ref().unwrap().as_str(), "clean");
    /// ```
    pub mod scenario {
        pub use seam_lab::eval::scenario::{DEFAULT_SEED, Scenario, ScenarioName, ScenarioResult, named, run};
    }
}

/// Decides recorded requests again, with Seam's rules and with baseline policies.
///
/// ```
/// use seam::model::Profile;
/// use seam::replay::{Settings, replay};
///
/// let trace = "\
/// timestamp,request_id,workload_type,pool_id,latency_ms,jitter_ms,drop_rate,occupancy,max_capacity,\
/// soft_capacity_fraction,criticality,sla_ms,jitter_tolerance,is_release_path,is_prefill_decode_strict,alternate_count
/// 2026-05-02T09:00:00Z,r1,interactive,a,2.8,3.3,0.0,1,8,0.75,0.8,30,0.25,false,true,1
/// 2026-05-02T09:00:00Z,r1,interactive,b,4.7,0.2,0.0,6,8,0.75,0.8,30,0.25,false,true,1
/// ";
/// let summary = replay("trace.csv", trace.as_bytes(), Settings::of(Profile::Reference), &mut ())?;
/// assert_eq!(summary.strict_workloads_protected_by_seam, 1);
/// # Ok::<(), seam::replay::ReplayError>(())
/// ```
#[cfg(feature = "agent")]
pub mod replay {
    pub use seam_lab::replay::{Placed, ReplayError, Settings, Sink, Summary, journal, replay};
}

/// Draws an incident from journals as one picture.
///
/// ```
/// use seam::timeline::{Options, Timeline, TimelineError};
///
/// let timeline = Timeline::new(Options::default())?;
/// assert!(matches!(timeline.draw(), Err(TimelineError::Nothing { .. })));
/// # Ok::<(), TimelineError>(())
/// ```
#[cfg(feature = "agent")]
pub mod timeline {
    pub use seam_lab::timeline::{Options, Picture, Timeline, TimelineError};
}

/// Makes one decision from a line of JSON that describes pools and their samples.
///
/// ```
/// use seam::model::Profile;
/// use seam::whatif::decide_line;
///
/// let line = r#"{"workload": "interactive", "pools": [
///     {"pool_id": "a", "samples": [[2.1, 0.0], [2.0, 0.0]]},
///     {"pool_id": "b", "samples": [[90.0, 0.0], [2.0, 0.0]], "active_sessions": 3}
/// ]}"#;
/// let record = decide_line(line, Profile::Reference, 1)?;
/// assert_eq!(record.chosen.unwrap().pool.as_str(), "a");
/// # Ok::<(), seam::whatif::WhatIfError>(())
/// ```
pub mod whatif {
    pub use seam_sim::whatif::{WhatIfError, decide_line};
}
