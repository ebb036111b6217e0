//! Releases up to 0.8 stored a gateway's costs and forecast in the step, beside its input.

use std::sync::Arc;

use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::{self, Costs};

use crate::Input;

/// Moves the costs and the forecast that were stored beside `input` into it.
pub(crate) fn move_into(input: &mut Input, stored_costs: Costs, stored_forecast: Option<Arc<Forecast>>) {
    if let Input::Policy(policy::Input::Route { costs, forecast, .. } | policy::Input::Serve { costs, forecast, .. }) =
        input
        && (!stored_costs.is_empty() || stored_forecast.is_some())
    {
        *costs = stored_costs;
        *forecast = stored_forecast;
    }
}
