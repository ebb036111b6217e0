// Notable requests: their list, and each one's waterfall with the reason for every choice.

const stageName = (kind) => kind.replaceAll("_", " ");
const MAX_ID_CHARS = 24;
/** Leaves out the middle of a long id, because generated ones differ only at their end. */
const shortId = (id) => (id.length > MAX_ID_CHARS ? `${id.slice(0, 8)}…${id.slice(9 - MAX_ID_CHARS)}` : id);
const enginesOf = (attempt) => [attempt?.prefill, attempt?.decode].filter(Boolean).join(" → ") || null;
const took = (stage) => stage.end_ms - stage.start_ms;

/** The stages as bars on the request's own time axis. */
function bars(request, stages) {
  const share = (ms) => `${(100 * ms) / (request.total_ms || 1)}%`;
  const bar = (stage) => make("i", { className: stage.kind, title: stageName(stage.kind), style: { left: share(stage.start_ms), width: share(took(stage)) } });
  return make("div", { className: "stages" }, stages.map(bar));
}

/** The stages before a first token, in the order in which a request passes them. */
const STAGES = ["receive", "queue", "retry", "slices", "prefill", "transfer", "first_step", "decode", "transfer_and_decode", "prefill_and_decode"];
const inOrder = (times) => Object.entries(times).sort(([one], [other]) => STAGES.indexOf(one) - STAGES.indexOf(other));
const sumOf = (times) => Object.values(times).reduce((sum, ms) => sum + ms, 0);

/** Each class's mean first token, divided among its stages. All bars have the scale of the slowest class. */
function showClassStages(classes = {}) {
  const rows = Object.entries(classes).sort(([one], [other]) => byName(one, other));
  $("class-stages").parentElement.hidden = !rows.length;
  show($("class-stages"), classes, () => {
    const names = inOrder(Object.assign({}, ...Object.values(classes))).map(([name]) => name);
    const total_ms = Math.max(...Object.values(classes).map(sumOf));
    const row = ([name, times]) => {
      let end_ms = 0;
      const stages = inOrder(times).map(([kind, ms]) => ({ kind, start_ms: end_ms, end_ms: (end_ms += ms) }));
      return [name, duration(sumOf(times)), ...names.map((stage) => (stage in times ? duration(times[stage]) : "–")), bars({ total_ms }, stages)];
    };
    return table(["class", "mean first token", ...names.map(stageName), "stages"], rows.map(row));
  });
}

/** The stages that add up to a request's first byte, as one line. */
function firstByte({ stage_ms: times = {}, first_byte_ms: ms, is_streamed }) {
  const parts = inOrder(times).map(([kind, own]) => `${stageName(kind)} ${duration(own)}`);
  return ms != null && parts.length > 0 && `${is_streamed ? "First token" : "Response"} after ${duration(ms)} = ${parts.join(" + ")}`;
}

/** The kind of stage that took longest, with its time. `times` has pairs of a kind and its milliseconds. */
function longest(times) {
  const [kind, ms] = times.toSorted((one, other) => other[1] - one[1])[0] ?? [];
  return kind && `${stageName(kind)} ${duration(ms)}`;
}

function mostly({ stages }) {
  return longest([...Map.groupBy(stages, (stage) => stage.kind)].map(([kind, all]) => [kind, all.reduce((sum, stage) => sum + took(stage), 0)]));
}

function waterfall(request) {
  const { stages, tries, prompt_and_cached_tokens: tokens } = request;
  const row = (attempt) => (stage) => {
    const engine = { queue: null, prefill: attempt?.prefill ?? attempt?.decode }[stage.kind] ?? (stage.kind !== "queue" && attempt?.decode);
    return [make("span", null, stageName(stage.kind), engine && make("small", null, ` on ${engine}`)), bars(request, [stage]), make("span", null, duration(took(stage)))];
  };
  const reasons = (attempt) => [
    attempt.prefill ? `prefill on ${attempt.prefill}: ${attempt.prefill_why}` : attempt.prefill_why && `not split: ${attempt.prefill_why}`,
    attempt.decode && `${attempt.prefill ? "decode" : "served"} on ${attempt.decode}: ${attempt.decode_why}`,
  ].filter(Boolean).map((text) => make("small", { className: "across" }, text));
  const attempt = (one, at) => [
    make("b", { className: "across" }, `Attempt ${at + 1}${one.choice == null ? "" : `, for choice ${one.choice}`}`),
    stages.filter((stage) => stage.attempt === one.name).map(row(one)).flat(),
    reasons(one),
    one.failed && make("span", { className: "across tag warning" }, one.failed),
  ].flat();
  const before = stages.filter((stage) => !tries.some((one) => one.name === stage.attempt)).map(row());
  const mark = (count) => (request.estimated[count] ? " (estimated)" : "");
  const facts = [
    `status ${request.status}, ${request.ended}`,
    tokens && `${tokens[0]} prompt tokens${mark("prompt")}, ${percent(tokens[1] / (tokens[0] || 1))} cached${mark("cached")}`,
    request.output_tokens > 0 && `${request.output_tokens} output tokens${mark("output")}`,
    request.per_token_ms != null && `${duration(request.per_token_ms)} per token`,
    `class ${request.workload}, at ${request.gateway}`,
  ];
  const explain = () => {
    $("detail").onclose = () => find(request.request_id).then(() => $("why").focus());
    $("detail").close();
  };
  return [
    stages.length > 0 && make("p", null, make("b", null, `${duration(request.total_ms)} in all, mostly ${mostly(request)}`)),
    firstByte(request) && make("p", null, firstByte(request)),
    make("p", null, facts.filter(Boolean).join("; ")),
    make("div", { className: "waterfall" }, before, tries.map(attempt)),
    button("Explain in full", "Explain in full", explain),
  ];
}

function showRequests(requests) {
  show($("requests"), requests, () => {
    const time = (ms) => (ms == null ? null : duration(ms));
    const row = (request) => [
      button(shortId(request.request_id), `${request.request_id} at ${request.ts}`, () => detail(`Request ${request.request_id}`, async () => waterfall(request))),
      clock(request.ts, true),
      request.workload,
      enginesOf(request.tries.at(-1)),
      make("span", { className: request.is_failed ? "tag critical" : "", title: request.ended }, request.is_failed && request.status < 400 ? "broken" : String(request.status || "left")),
      time(request.is_streamed ? request.first_byte_ms : null),
      time(request.per_token_ms),
      time(request.total_ms),
      bars(request, request.stages),
      [longest(Object.entries(request.stage_ms ?? {})), request.tries.length > 1 && `${request.tries.length} attempts`].filter(Boolean).join(", "),
    ];
    const heads = ["request", "arrived", "class", "engine", "status", "first token", "per token", "total", "stages", "longest before the first token"];
    return requests.length ? table(heads, requests.map(row)) : make("caption", null, "No request has ended in this range.");
  });
}
