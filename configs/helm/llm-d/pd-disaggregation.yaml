# Values for the vLLM pods of llm-d's guide pd-disaggregation. The pods need no change.
discovery:
  prefillSelector: llm-d.ai/guide=pd-disaggregation,llm-d.ai/role=prefill
  decodeSelector: llm-d.ai/guide=pd-disaggregation,llm-d.ai/role=decode
  prefillPort: 8000
  # vLLM's own port. The routing sidecar's, 8000, works too, with one more hop.
  decodePort: 8200
