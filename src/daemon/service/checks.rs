//! Lets operators read the output check's report, and start a check on demand.

use seam_router::{CheckMode, CheckReport, Input, Part};
use seam_types::api::Done;

use super::{Service, ServiceError};
pub use crate::rpc::gateway_call::CheckOrder;
use crate::rpc::gateway_call::CheckQuery;

impl Service {
    pub(crate) fn check_report(&self, query: &CheckQuery) -> Result<CheckReport, ServiceError> {
        let inner = self.inner()?;
        inner.engine_admin.require_gateway()?;
        let found = query.engine.as_ref().map(|text| (text, inner.engine_admin.find(text)));
        let mut report =
            inner.cores.router.check_report(found.as_ref().and_then(|(_, it)| Some(&it.as_ref().ok()?.name)));
        if let Some((text, found)) = found {
            // An engine that gave wrong output may have been removed since then, so also accept a name from the
            // findings.
            let is_past = |name: &_| report.findings.iter().any(|finding| finding.concerns(name));
            let (name, models) = match found {
                Ok(engine) => (engine.name, engine.models),
                Err(error) => (text.parse().ok().filter(is_past).ok_or(error)?, Vec::new()),
            };
            report.findings.retain(|it| it.concerns(&name) || it.part == Part::Model && models.contains(&it.model));
            report.models.retain(|it| models.contains(&it.model));
            report.results.retain(|result| result.engine == name || result.decode.as_ref() == Some(&name));
        }
        if query.requests {
            for finding in &mut report.findings {
                finding.requests = Some(inner.parts.gateway_log.served_by(finding));
            }
        }
        Ok(report)
    }

    /// Starts the checks, and does not wait for them.
    pub(crate) fn order_checks(&self, CheckOrder { engine, is_quick }: &CheckOrder) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        inner.engine_admin.require_gateway()?;
        if inner.cores.router.read(|fleet, _| fleet.checks.mode) == CheckMode::Off {
            let message = "gateway.output_check is \"off\"; set it to \"observe\" or \"enforce\"";
            return Err(ServiceError::Conflict(message.to_owned()));
        }
        let name = engine.as_deref().map(|text| inner.engine_admin.find(text)).transpose()?.map(|engine| engine.name);
        let detail = format!("checking the output of {}", name.as_ref().map_or("all engines", |name| name.as_str()));
        inner.cores.router.step(Input::CheckNow { engine: name, is_quick: *is_quick });
        Ok(Done { changed: true, detail })
    }
}
