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
        let mut report = match &query.engine {
            Some(text) => self.engine_check_report(text)?,
            None => inner.cores.router.check_report(None),
        };
        if query.requests {
            for finding in &mut report.findings {
                finding.requests = Some(inner.parts.gateway_log.served_by(finding));
            }
        }
        Ok(report)
    }

    /// The part of the report that concerns the engine with this name or URL.
    fn engine_check_report(&self, text: &str) -> Result<CheckReport, ServiceError> {
        let inner = self.inner()?;
        let router = &inner.cores.router;
        // An engine that gave wrong output may have been removed since then, so also accept a name from the findings.
        let is_past = |name: &_| router.check_report(Some(name)).findings.iter().any(|it| it.concerns(name));
        let (name, models) = match inner.engine_admin.find(text) {
            Ok(engine) => (engine.name, engine.models),
            Err(error) => (text.parse().ok().filter(is_past).ok_or(error)?, Vec::new()),
        };
        let mut report = router.check_report(Some(&name));
        report.findings.retain(|it| it.concerns(&name) || it.part == Part::Model && models.contains(&it.model));
        report.models.retain(|it| models.contains(&it.model));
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
