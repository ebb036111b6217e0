"""`counts.py results.jsonl` judges Seam's heats by counts, one deadline and its stages, and not by latencies."""

import math
import sys
from collections.abc import Iterator
from pathlib import Path

import results
import stages
from results import Heat

# The requests that are already on their way when a fault begins cannot avoid it.
MAX_HITS = 5
# The deadline after the repair of a steady fault.
MAX_CLEARED_S = 20


def checks(heat: Heat) -> Iterator[tuple[str, bool]]:
    errors = [it.error for it in heat.requests if it.error]
    yield f"{len(errors)} of {len(heat.requests)} requests failed {sorted(set(errors)) or ''}", not errors
    alarms = heat.false_alarms()
    yield f"{len(alarms)} findings blamed a healthy part {alarms or ''}", not alarms
    abandoned, _ = heat.fields["unfreed_blocks"]
    yield f"{abandoned} KV blocks were left on prefill engines", not abandoned
    if not heat.fields["release"]:
        yield from stages.checks(heat.fields.get("stage_errors_ms"))
    if not heat.pairs:
        return
    interactive = heat.during("interactive")
    hits = sum(any(heat.is_slow(pull) and pull.pair in heat.pairs for pull in it.pulls) for it in interactive)
    yield f"{hits} of {len(interactive)} interactive requests were hit, and {MAX_HITS} may be", hits <= MAX_HITS
    # A router may happen not to use one pair while it is faulty.
    if (named := heat.named_s()) is not None:
        yield "status named the faulty part", math.isfinite(named)
    cleared_s = heat.cleared_s()
    yield f"findings ended {cleared_s:.0f} s after the repair, and may take {MAX_CLEARED_S}", cleared_s <= MAX_CLEARED_S
    yield "strict requests returned after the repair", math.isfinite(heat.back_s())


def main() -> None:
    heats = [heat for heat in results.read(Path(sys.argv[1])) if heat.is_seam]
    verdicts = [(f"{heat.fault}, {heat.contender}: {what}", ok) for heat in heats for what, ok in checks(heat)]
    for what, ok in verdicts:
        print(f"{'ok' if ok else 'FAILED'}: {what}".rstrip())
    sys.exit(not verdicts or not all(ok for _, ok in verdicts))


if __name__ == "__main__":
    main()
