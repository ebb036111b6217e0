//! The API calls that gateways and engines make after a routing decision: the KV transfer and the lease's release.

use std::time::Duration;

use seam_types::api::{Done, TransferAttempt, TransferReport, TransferRequest, TransferResult};
use seam_types::model::{Extent, LeaseId, RequestId};
use tokio::time::sleep;

use super::{Client, ClientError, segment};

/// A failed transfer.
#[derive(Debug)]
pub struct Undelivered {
    /// The attempts, if the agent reported them.
    pub attempts: Vec<TransferAttempt>,
    /// The last attempt's error, followed by any error from cancelling the request.
    pub why: String,
}

impl Client {
    /// Asks a prefill host to transfer a request's bytes. On failure, cancels the request as a gateway does, which
    /// frees its resources on both hosts.
    ///
    /// # Errors
    /// The transfer failed, or its result is unknown.
    pub async fn deliver(
        &self,
        request: Option<&RequestId>,
        lease: &LeaseId,
        blocks: Vec<Extent>,
    ) -> Result<TransferReport, Undelivered> {
        let transfer = TransferRequest { lease: lease.clone(), blocks, chunk: None, checksum: None };
        let (attempts, mut why) = match self.post::<TransferReport>("/v1/transfers", &transfer).await {
            Ok(report) if report.result == TransferResult::Delivered => return Ok(report),
            Ok(TransferReport { attempts, .. }) => {
                let last = attempts.last();
                let path = last.map_or_else(|| "no path".to_owned(), |attempt| attempt.path.to_string());
                let error = last.and_then(|attempt| attempt.error.as_deref()).unwrap_or("no reason given");
                let why = format!("{path}: {error}");
                (attempts, why)
            }
            Err(error) => (Vec::new(), error.to_string()),
        };
        if let Some(request) = request
            && let Err(error) = self.delete::<Done>(&format!("/v1/requests/{}", segment(request.as_str()))).await
        {
            why = format!("{why}; {error}");
        }
        Err(Undelivered { attempts, why })
    }

    /// Releases a lease on its decode host, as its engine would at the end of a session. Makes up to three attempts.
    ///
    /// # Errors
    /// All attempts failed.
    pub async fn release(&self, lease: &LeaseId) -> Result<(), ClientError> {
        let path = format!("/v1/leases/{}", segment(&lease.to_string()));
        for _ in 0..2 {
            if self.delete::<Done>(&path).await.is_ok() {
                return Ok(());
            }
            sleep(Duration::from_millis(100)).await;
        }
        self.delete::<Done>(&path).await.map(drop)
    }
}
