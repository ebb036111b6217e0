//! The fields that the gateway adds to a request for its own benefit. An engine that rejects them gets the request
//! again without them, so that a client is never blamed for a field that it did not send.

use axum::http::StatusCode;
use bytes::Bytes;
use hyper::body::Frame;
use seam_engines::connector::LegFields;
use seam_engines::{EngineKind, error_responses};
use seam_router::{Additions, CACHE_SALT, Leg};

use super::super::known_fields::Reaction;
use super::{Call, CallError, Outcome, Started};

const PRIORITY: &str = "priority";
const TOKEN_IDS: &str = "return_token_ids";

/// A response that may reject the request's fields.
trait MayReject {
    /// The status, and the start of the body.
    fn head(&self) -> (StatusCode, &[u8]);
}

impl MayReject for Started {
    fn head(&self) -> (StatusCode, &[u8]) {
        (self.parts.status, self.first.as_ref().and_then(Frame::data_ref).map_or(&[], |data| data))
    }
}

/// The body of a successful prefill leg.
impl MayReject for Bytes {
    fn head(&self) -> (StatusCode, &[u8]) {
        (StatusCode::OK, self)
    }
}

impl<T: MayReject> MayReject for Outcome<T> {
    fn head(&self) -> (StatusCode, &[u8]) {
        match self {
            Self::Served(served) => served.head(),
            Self::ClientError(response) => (response.status(), response.body()),
        }
    }
}

impl Call<'_> {
    /// Sends a prefill leg, and returns its whole response.
    pub(in crate::gateway) async fn prefill(&self, leg: Leg<'_>) -> Result<Outcome<Bytes>, CallError> {
        let added = self.added_names(leg);
        let first = self.prefill_once(leg).await?;
        let Some(suspects) = self.suspects(leg, added, &first) else { return Ok(first) };
        let second = Box::pin(self.without_optional_fields().prefill_once(leg)).await?;
        self.record_resend(&suspects, &second);
        Ok(second)
    }

    /// Sends a leg, and waits for the first bytes of its response. A 4xx response may be returned as `Served` too.
    pub(in crate::gateway) async fn start(&self, leg: Leg<'_>) -> Result<Outcome<Started>, CallError> {
        let added = self.added_names(leg);
        let first = self.start_once(leg).await?;
        let Some(suspects) = self.suspects(leg, added, &first) else { return Ok(first) };
        drop(first);
        let second = Box::pin(self.without_optional_fields().start_once(leg)).await?;
        self.record_resend(&suspects, &second);
        Ok(second)
    }

    /// The optional fields to add to this leg. These are the fields that the engine's kind supports, minus any that
    /// this engine has rejected.
    pub(super) fn optional_fields(&self, leg: Leg<'_>) -> Additions<'_> {
        let engine = &self.target.engine;
        let route = self.request.demand.route;
        let may_add = |field| self.adds_optional_fields && self.reaction(field) != Some(Reaction::Rejected);
        let mut fields = Additions::default();
        if let Some(priority) = engine.priority.of(self.caller.class.urgency)
            && !route.only_tokenizes()
            && may_add(PRIORITY)
        {
            fields.priority = Some(priority);
        }
        fields.drops_salt = engine.lacks_salt_on(route.path()) || self.has_optional_salt() && !may_add(CACHE_SALT);
        if let Some(adapter) = engine.kind.map(EngineKind::adapter) {
            let generates =
                matches!(leg, Leg::Aggregated | Leg::Decode { .. } | Leg::Concurrent(LegFields::Unlimited(_)));
            fields.returns_token_ids = generates
                && self.request.needs_token_ids
                && adapter.token_streams.routes.contains(&route.path())
                && may_add(TOKEN_IDS);
            let extras = generates.then(|| self.request.extras(engine));
            fields.extras = extras.filter(|extras| extras.field().is_some_and(may_add)).unwrap_or_default();
            // The engine also uses the request id field as the id of its response. Set the field only if the client
            // sent an id, and otherwise let the engine choose one.
            let id_field = adapter
                .request_id_field
                .filter(|(name, paths)| self.caller.id.is_some() && paths.contains(&route.path()) && may_add(name));
            fields.request_id = id_field.map(|(name, _)| (name, self.attempt));
        }
        fields
    }

    /// Whether the cache salt may be left out. Only a generic server may reject that field. vLLM and SGLang always get
    /// it, so that no client can make the gateway stop sending it.
    fn has_optional_salt(&self) -> bool {
        self.caller.has_salt && self.target.engine.kind == Some(EngineKind::FALLBACK)
    }

    fn added_names(&self, leg: Leg<'_>) -> Names {
        let Additions { priority, returns_token_ids, request_id, extras, drops_salt, .. } = self.optional_fields(leg);
        [
            priority.map(|_| PRIORITY),
            returns_token_ids.then_some(TOKEN_IDS),
            request_id.map(|(name, _)| name),
            extras.field(),
            (self.has_optional_salt() && !drops_salt).then_some(CACHE_SALT),
        ]
    }

    fn without_optional_fields(&self) -> Self {
        Self { adds_optional_fields: false, ..*self }
    }

    /// Returns the added fields that may have caused the engine to reject the request, or `None` if the request should
    /// not be resent. After a success, records the added fields as accepted.
    fn suspects(&self, leg: Leg<'_>, added: Names, response: &impl MayReject) -> Option<Vec<&'static str>> {
        let (status, body) = response.head();
        let added = added.into_iter().flatten();
        let untested = added.clone().filter(|field| self.reaction(field).is_none());
        if status.is_success() {
            untested.for_each(|field| self.record(field, Reaction::Accepted));
            return None;
        }
        // Resend a decode leg only if it failed validation. A decode engine that has read the transfer parameters has
        // also freed the KV cache, so a second fetch would hang.
        let can_resend = matches!(leg, Leg::Aggregated | Leg::Prefill | Leg::PrefillToCache)
            || status == StatusCode::UNPROCESSABLE_ENTITY
            || error_responses::is_schema_error(body);
        if !is_rejection(status) || !can_resend {
            return None;
        }
        let named: Vec<_> = added.filter(|field| error_responses::names_field(body, field)).collect();
        // Some servers do not name the rejected field. In that case, suspect all fields that are still untested.
        Some(if named.is_empty() { untested.collect() } else { named }).filter(|suspects| !suspects.is_empty())
    }

    /// Records the suspected fields as rejected if the request succeeded without them. The first error alone is not
    /// proof, because an error about the client's own fields may quote the whole body.
    fn record_resend(&self, suspects: &[&'static str], response: &impl MayReject) {
        if response.head().0.is_success() {
            suspects.iter().for_each(|field| self.record(field, Reaction::Rejected));
            self.gateway.cores.metrics.gateway_retried("field_rejected");
            tracing::warn!(
                engine = %self.target.engine.name, fields = ?suspects,
                "the engine rejects fields that the gateway adds; sending its requests without them"
            );
        }
    }

    fn reaction(&self, field: &'static str) -> Option<Reaction> {
        self.gateway.known_fields.reaction(self.target.endpoint.engine, field)
    }

    fn record(&self, field: &'static str, reaction: Reaction) {
        if self.gateway.known_fields.record(self.target.endpoint.engine, field, reaction) {
            self.gateway.cores.metrics.dropped("gateway_known_fields");
        }
    }
}

/// The name of each optional field that a leg has.
type Names = [Option<&'static str>; 5];

fn is_rejection(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY)
}
