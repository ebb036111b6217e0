"""The table of cases."""

from collections.abc import Callable
from typing import NamedTuple

import actions
import bodies
import inputs
import setups
from actions import Action, get, get_api, post, seamctl
from rig import Rig


class Group(NamedTuple):
    """Cases that share one rig. A group without a unit has no input that could grow."""

    set_up: Callable[[Rig, int], None]
    usual_size: int
    unit: str
    cases: dict[str, Action]


CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
SGLANG_FINISHED = '"type":"length"'

# Each of these has a gateway of its own, so that its peak memory is not that of an earlier case.
REQUESTS = [
    Group(setups.pair, 100_000, "bytes", {"chat/text": post(CHAT, bodies.long_text)}),
    Group(setups.aggregated, 100_000, "bytes", {"chat/text-aggregated": post(CHAT, bodies.long_text)}),
    Group(setups.pair, 30_000, "characters", {"chat/escaped": post(CHAT, bodies.escaped_text)}),
    Group(setups.pair, 2000, "messages", {"chat/messages": post(CHAT, bodies.many_messages)}),
    Group(setups.pair, 50, "tools", {"chat/tools": post(CHAT, bodies.many_tools)}),
    Group(setups.pair, 8, "choices", {"chat/choices": post(CHAT, bodies.many_choices)}),
    Group(setups.pair, 1000, "tokens", {"chat/stream": post(CHAT, bodies.long_stream)}),
    Group(setups.pair, 20_000, "tokens", {"completions/ids": post(COMPLETIONS, bodies.prompt_of_ids)}),
    Group(setups.pair, 50, "prompts", {"completions/prompts": post(COMPLETIONS, bodies.many_prompts)}),
    Group(setups.pair, 2000, "tokens", {"completions/logprobs": post(COMPLETIONS, bodies.logprobs)}),
    Group(setups.pair, 500, "tokens", {"completions/merged-logprobs": post(COMPLETIONS, bodies.merged_logprobs)}),
    Group(setups.pair, 1000, "tokens", {
        "responses/stream": post("/v1/responses", bodies.responses_stream, '"reason":"max_output_tokens"'),
    }),
    Group(setups.pair, 20_000, "tokens", {"generate/vllm": post("/inference/v1/generate", bodies.vllm_generate)}),
    Group(setups.sglang_pair, 100, "tokens", {
        "generate/sglang-stream": post("/generate", bodies.sglang_stream, SGLANG_FINISHED),
    }),
    Group(setups.sglang_pair, 10, "prompts", {
        "generate/sglang-batch": post("/generate", bodies.sglang_batch, SGLANG_FINISHED),
    }),
    Group(setups.aggregated, 100_000, "bytes", {"tokenize": post("/tokenize", bodies.tokenize, '"tokens"')}),
    Group(setups.few_sessions, 20, "requests", {"targets/burst": actions.burst}),
    Group(setups.tight_target, 8000, "tokens", {"targets/slices": actions.sliced_prompt}),
]

SERVERS = [
    Group(setups.classes, 25, "classes", {
        "targets/chat": actions.chat_of_last_class,
        "targets/metrics": get_api("/metrics"),
        "targets/status": seamctl("status"),
    }),
    Group(setups.rules, 1000, "rules", {
        "rules/chat": actions.chat,
        "rules/metrics": get_api("/metrics"),
        "rules/status": seamctl("status"),
    }),
    Group(setups.adapters, 99, "adapters", {
        "adapters/idle-second": actions.idle,
        "adapters/models": get("/v1/models"),
    }),
    Group(setups.engines, 16, "engines", {
        "fleet/start": actions.start_gateway,
    }),
    Group(setups.fleet, 16, "engines", {
        "fleet/idle-second": actions.idle,
        "fleet/chat": actions.chat,
        "fleet/readiness": get("/readiness"),
        "fleet/workers": get("/workers"),
        "fleet/loads": get("/get_loads"),
        "fleet/metrics": get_api("/metrics"),
        "fleet/console": get_api("/v1/mesh"),
        "fleet/checks": get_api("/v1/checks"),
        "fleet/status": seamctl("status"),
        "fleet/engines": seamctl("engines"),
        "fleet/paths": seamctl("paths"),
        "fleet/explain": seamctl("explain --verbose chat-1"),
        "fleet/check-one": seamctl("check --quick {engine}"),
        "fleet/drain-undrain": seamctl("drain {engine}", "undrain {engine}"),
        "fleet/remove-add": seamctl("engines remove {engine}", "engines add {engine} --role decode"),
        "fleet/engine-metrics": get("/engine_metrics"),
        "fleet/flush-cache": actions.flush_cache,
    }),
    Group(setups.history, 300, "requests", {
        "history/status": seamctl("status"),
        "history/decisions": seamctl("decisions"),
        "history/explain": seamctl("explain --verbose last"),
        "history/why": seamctl("why last"),
    }),
    Group(setups.mesh, 2, "hosts", {
        "mesh/idle-second": actions.idle,
        "mesh/route-release": actions.route_and_release,
        "mesh/route": seamctl("route batch --bytes 4KiB --dry-run"),
        "mesh/status": seamctl("status --all"),
        "mesh/members": seamctl("members"),
        "mesh/paths": seamctl("paths --all"),
        "mesh/leases": seamctl("lease list"),
        "mesh/mode": seamctl("mode advise --all", "mode normal --all"),
        "mesh/take-out-put-back": seamctl("take-out p0>d1", "put-back p0>d1"),
    }),
]

FILES = [
    Group(setups.routing_log, 500, "requests", {
        "log/report": seamctl("replay journal"),
        "log/verify": seamctl("replay journal --verify"),
        "log/explain": seamctl("replay journal --explain last"),
        "log/policy": seamctl("replay journal --policy round_robin"),
        "log/limit": seamctl("replay journal --set policy.workloads.interactive.transfer_sla=2s"),
        "log/timeline": seamctl("timeline journal --out timeline.html"),
        "log/cat": seamctl("journal cat journal"),
        "log/checksums": seamctl("journal verify journal"),
        "log/export": seamctl("journal export journal"),
    }),
    Group(setups.agent_journal, 200, "routes", {
        "journal/report": seamctl("replay journal"),
        "journal/verify": seamctl("replay journal --verify"),
        "journal/timeline": seamctl("timeline journal --out timeline.html"),
    }),
    Group(inputs.csv_trace, 10_000, "rows", {"replay/csv": seamctl("replay trace.csv")}),
    Group(inputs.dynamo_trace, 2000, "requests", {"replay/dynamo": seamctl("replay dynamo")}),
    Group(inputs.plan, 4, "decode hosts", {"compare": seamctl("compare --plan plan.toml")}),
    Group(inputs.what_if, 400, "pools", {"decide": seamctl("decide --input what-if.jsonl")}),
    Group(setups.nothing, 1, "", {
        "simulate": seamctl("simulate"),
        "experiments": seamctl("experiments"),
        "evaluate": seamctl("evaluate"),
        "init": seamctl("init --hosts gpu-0,gpu-1 --force"),
        "doctor": seamctl("doctor"),
        "files": seamctl("files k8s"),
        "secret": seamctl("secret"),
        "completions": seamctl("completions bash"),
    }),
]

GROUPS = REQUESTS + SERVERS + FILES
