//! Releases up to 0.8 stored a gateway's forecast in the step, beside its input, with the costs that follow from it.
//! Before there were forecasts, they stored the costs alone.

use std::sync::Arc;

use seam_cores::policy;
use seam_cores::policy::forecast::{Forecast, PathEstimate};
use seam_cores::policy::limits::Limits;
use seam_types::model::{NodeName, Workload, WorkloadName};

use crate::Input;

/// Moves the forecast or the costs that were stored beside `input` into it.
pub(crate) fn move_into(input: &mut Input, costs: Vec<(NodeName, u32)>, stored: Option<Arc<Forecast>>) {
    let Input::Policy(policy::Input::Route { request, forecast, .. } | policy::Input::Serve { request, forecast, .. }) =
        input
    else {
        return;
    };
    if stored.is_some() {
        *forecast = stored;
    } else if !costs.is_empty() {
        *forecast = forecast_of(&request.workload, costs).map(Arc::new);
    }
}

/// An offer of healthy hosts at these costs. The class is a built-in one, which the agent's own definition overrides.
fn forecast_of(class: &WorkloadName, costs: Vec<(NodeName, u32)>) -> Option<Forecast> {
    let (builtin, limits) = Limits::builtin(class.as_str()).or_else(|| Limits::builtin("interactive"))?;
    let mut hosts = Vec::new();
    for (host, cost_ms) in costs {
        hosts.push((host, PathEstimate { cost_ms: Some(cost_ms), ..PathEstimate::default() }));
    }
    let workload = Arc::new(Workload { name: class.clone(), ..builtin });
    Some(Forecast { workload, transfer_sla_ms: limits.transfer_sla_ms, hosts, preferred: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_without_a_forecast_are_kept() {
        let costs = vec![("d0".parse().unwrap(), 80), ("d1".parse().unwrap(), 50)];
        let forecast = forecast_of(&"voice".parse().unwrap(), costs.clone()).unwrap();
        assert!(forecast.is_valid());
        assert_eq!((forecast.workload.name.as_str(), forecast.costs()), ("voice", costs));
    }
}
