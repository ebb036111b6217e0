# Values for the vLLM pods of llm-d's guide wide-ep-lws. The pods need no change.
# Every pod of a LeaderWorkerSet, leader or worker, serves eight data-parallel ranks, each on a port of its own.
discovery:
  prefillSelector: llm-d.ai/guide=wide-ep-lws,llm-d.ai/role=prefill
  decodeSelector: llm-d.ai/guide=wide-ep-lws,llm-d.ai/role=decode
  prefillPort: 8000-8007
  # vLLM's own ports. The routing sidecar's, 8000-8007, work too, with one more hop.
  decodePort: 8200-8207
