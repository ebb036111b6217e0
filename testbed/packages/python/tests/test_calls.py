"""Each call, against a prefill and a decode agent."""

import pickle
import tempfile
import unittest
from pathlib import Path

import seam_orchestrator as seam
from agents import TOKEN, Agent, wait_until

KV_BYTES = 1 << 20


class Calls(unittest.TestCase):
    client: seam.Client
    decode: seam.Client

    @classmethod
    def setUpClass(cls) -> None:
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        decode = Agent(Path(folder.name), "decode")
        cls.addClassCleanup(decode.kill)
        prefill = Agent(Path(folder.name), "prefill", seed=decode)
        cls.addClassCleanup(prefill.kill)
        cls.client = seam.Client(prefill.url, token=TOKEN)
        cls.decode = seam.Client(decode.url, token=TOKEN)
        wait_until(lambda: cls.client.route("any", 1)["lease"], "a lease is granted")

    def lease(self, request_id: str | None = None) -> str:
        decision = self.client.route("any", KV_BYTES, request_id=request_id)
        assert decision["lease"], decision
        return decision["lease"]["id"]

    def test_a_decision_has_the_fields_of_its_type(self) -> None:
        decision = self.client.route("any", KV_BYTES)
        assert decision["chosen"] and decision["lease"], decision
        self.assertEqual(decision.keys(), seam.Decision.__annotations__.keys())
        self.assertEqual(decision["chosen"].keys(), seam.Chosen.__annotations__.keys())
        self.assertEqual(decision["lease"].keys(), seam.Lease.__annotations__.keys())
        self.assertEqual(decision["chosen"]["node"], "decode-0")
        self.assertEqual(decision["lease"]["kv_bytes"], KV_BYTES)
        self.assertTrue(decision["candidates"])

    def test_the_agent_takes_every_option(self) -> None:
        decision = self.client.route(
            "any",
            KV_BYTES,
            request_id="options",
            model="some-model",
            source="prefill-0",
            exclude=["decode-9"],
            transfer_budget_ms=60_000,
            dry_run=True,
            candidates=False,
        )
        self.assertEqual(decision["request_id"], "options")
        self.assertIsNone(decision["lease"])
        self.assertEqual(decision["candidates"], [])

    def test_nothing_admissible_is_no_error(self) -> None:
        decision = self.client.route("any", KV_BYTES, exclude=["decode-0"])
        self.assertEqual(decision["outcome"], "no_admissible_pool")

    def test_one_host_is_not_taken_for_a_list_of_its_letters(self) -> None:
        with self.assertRaises(TypeError):
            self.client.route("any", KV_BYTES, exclude="decode-0")

    def test_a_lease_is_renewed_and_released(self) -> None:
        lease = self.lease()
        self.assertTrue(self.client.renew(lease)["detail"])
        self.assertTrue(self.client.renew(lease, ttl_ms=600_000)["detail"])
        self.assertTrue(self.client.release(lease)["changed"])
        self.assertFalse(self.client.release(lease)["changed"])

    def test_a_request_is_cancelled_whatever_signs_its_id_has(self) -> None:
        for request_id in ("a/b?c#d%2F&e+f", ".."):
            with self.subTest(request_id):
                lease = self.lease(request_id)
                self.assertEqual(self.lease(request_id), lease)
                self.assertTrue(self.client.cancel(request_id)["changed"])

    def test_each_sample_gets_its_verdict(self) -> None:
        known = seam.Sample(
            destination="decode-0", duration_ms=1, bytes=4096, outcome="ok"
        )
        unknown = known.copy()
        unknown["destination"] = "nobody"
        taken, refused = self.client.samples(iter([known, unknown]))
        self.assertTrue(taken["accepted"], taken)
        self.assertFalse(refused["accepted"])
        self.assertTrue(refused["reason"])

    def test_events_begin_with_the_call_and_end_with_the_block(self) -> None:
        with self.client.events() as events:
            made = self.client.route("any", KV_BYTES)
            records = (e["record"] for e in events if e["kind"] == "decision")
            heard = next(record for record in records if record["id"] == made["id"])
        self.assertEqual(heard, made)
        self.assertEqual(list(events), [])

    def test_a_refusal_is_a_problem_that_names_the_field(self) -> None:
        with self.assertRaises(seam.Problem) as raised:
            self.client.route("no-such-class", KV_BYTES)
        problem = raised.exception
        self.assertEqual((problem.status, problem.type), (400, "/problems/bad-input"))
        self.assertEqual(problem.field, "workload")
        self.assertIn("no-such-class", str(problem))
        # The exception must survive pickling, as between processes.
        self.assertEqual(vars(pickle.loads(pickle.dumps(problem))), vars(problem))

    def test_too_many_streams_is_a_problem_that_says_when_to_try_again(self) -> None:
        with self.assertRaises(seam.Problem) as raised:
            for _ in range(100):
                self.addCleanup(self.decode.events().close)
        self.assertEqual(raised.exception.status, 503)
        self.assertIsNotNone(raised.exception.retry_after_s)
