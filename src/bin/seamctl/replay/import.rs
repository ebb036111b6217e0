//! `replay --trace`: replays journals with a trace's requests in place of the recorded ones.

use std::path::{Path, PathBuf};

use clap::Args;
use seam_io::trace::{KV_SCALE, KvModel, Mix, SPEEDUP, Traffic};
use seam_lab::replay::retrial::{Import, Imported};

use crate::number::number;
use crate::table::{count, paragraph};

/// The flags that substitute a trace's requests.
#[derive(Args)]
pub(super) struct Requests {
    /// Replace the journals' requests with those of this trace (Mooncake, Qwen-Bailian, Azure, BurstGPT, ServeGen or
    /// Dynamo). Each routing node gets all of them.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// The model that determines the KV bytes per token.
    #[arg(long, value_name = "NAME", requires = "trace", default_value_t = KvModel::default())]
    model: KvModel,
    /// Playback speed relative to the trace, 0.1 to 10000.
    #[arg(long, value_name = "X", requires = "trace", default_value_t = 1.0, allow_negative_numbers = true,
        value_parser = number(SPEEDUP))]
    speedup: f64,
    /// Scale KV sizes by this factor, 1e-9 to 1000, for hosts that are too small for the model.
    #[arg(long, value_name = "X", requires = "trace", default_value_t = 1.0, allow_negative_numbers = true,
        value_parser = number(KV_SCALE))]
    kv_scale: f64,
    /// The requests' classes and their shares.
    #[arg(long, value_name = "CLASS=SHARE,…", requires = "trace", default_value_t = Mix::default())]
    mix: Mix,
}

impl Requests {
    /// The trace, if one is given.
    pub(super) fn trace(&self) -> Option<&Path> {
        self.trace.as_deref()
    }

    pub(super) fn import(&self, seed: u64) -> Option<Import> {
        let traffic =
            Traffic { model: self.model, speedup: self.speedup, kv_scale: self.kv_scale, mix: self.mix.clone(), seed };
        self.trace.clone().map(|trace| Import { trace, traffic })
    }
}

/// The report's paragraph about the trace's requests.
pub(super) fn text(imported: &Imported) -> String {
    let lives = |number: u64| if number == 1 { "1 incarnation".to_owned() } else { format!("{number} incarnations") };
    if imported.lives == 0 {
        return "No node in these journals routes requests; use the journals of prefill hosts or gateways.\n"
            .to_owned();
    }
    let each =
        if imported.lives == 1 { "" } else { ", each of which got all of them (a request counts once for each)" };
    let mut text = paragraph(
        &format!(
            "The trace's requests were sent to {} of routing nodes{each}. Paths and load are as recorded \
             and do not reflect these requests, so every line is an estimate.",
            lives(imported.lives)
        ),
        0,
    );
    if imported.cut_short > 0 {
        let ended = lives(imported.cut_short);
        text.push_str(&format!("{ended} ended before the trace did; raise --speedup to fit more of it in.\n"));
    }
    if let Some(first) = &imported.first_refusal {
        let which = count(imported.refused as usize, "request");
        let summary =
            format!("Rejected as invalid: {which}. The first: {first}; --kv-scale and --mix change the requests.");
        text.push_str(&paragraph(&summary, 0));
    }
    text
}
