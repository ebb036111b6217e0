// Each class's share of requests that have met its targets, and each model's capacity.

const CAUSES = {
  long_prompt: "a prompt that is too long for the target",
  prefill_wait: "a wait for prefill",
  decode_wait: "a wait for decode",
  path: "the KV transfer",
  retry: "a retry",
  slow_steps: "slow decode steps",
  upload: "a slow upload",
  failure: "a failure",
};

/** The share is rounded down, so that a miss never reads as 100 %. Unjudged requests make it a range. */
function metTag({ requests, misses, unjudged }, share) {
  if (!requests) return null;
  const most = requests - Object.values(misses).reduce((sum, count) => sum + count, 0);
  const least = most - unjudged;
  const percent = (met) => Math.floor((1000 * met) / requests) / 10;
  const look = most / requests < share ? "warning" : least / requests < share ? "notice" : "well";
  const text = unjudged ? `${percent(least)} to ${percent(most)} %` : `${percent(most)} %`;
  return [make("span", { className: `tag ${look}` }, text), ` of ${requests}`];
}

function attainmentRow({ class: name, goal, minute, hour }) {
  const limits = [goal.ttft_ms && duration(goal.ttft_ms), goal.tpot_ms && `${duration(goal.tpot_ms)}/token`].filter(Boolean);
  const [cause] = Object.entries(hour.misses).sort(([, one], [, other]) => other - one)[0] ?? [];
  const target = `${Number((100 * goal.share).toFixed(4))} % in ${limits.join(", ")}`;
  return [name, target, metTag(minute, goal.share), metTag(hour, goal.share), CAUSES[cause] ?? cause];
}

function showTargets({ attainment, capacity }) {
  const classes = attainment.filter(({ goal }) => goal);
  $("targets").hidden = !classes.length && !capacity.length;
  $("attainment").parentElement.hidden = !classes.length;
  const heads = ["class", "targets", "met, last minute", "met, last hour", "commonest miss"];
  show($("attainment"), classes, () => table(heads, classes.map(attainmentRow)));
  show($("capacity"), capacity.map(({ line }) => line), (lines) => lines.map((line) => make("li", null, `Capacity of ${line}`)));
}
