"""The launcher, with the real `RouterArgs` of both routers."""

import argparse
import dataclasses
import subprocess
import sys
import unittest
from contextlib import closing
from importlib import import_module

import seam_orchestrator as seam
from agents import wait_until
from fleet import health, launched, send
from seam_orchestrator.launch_router._command import command, flags_of

SGLANG = import_module("sglang_router.router_args").RouterArgs
VLLM = import_module("vllm_router.router_args").RouterArgs


def check(*flags: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "seam_orchestrator.launch_router", "--check", *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False)


class Launcher(unittest.TestCase):
    def test_defaults_keep_the_address_and_cause_no_warning(self) -> None:
        for args, host in ((SGLANG(), "0.0.0.0"), (VLLM(), "127.0.0.1")):
            result = check(*flags_of(args))
            self.assertEqual(result.stderr, "")
            self.assertIn(f'bind = "{host}:30000"', result.stdout)

    def test_seam_knows_the_flag_of_every_field(self) -> None:
        # The first has its own test, and neither router has a flag for the second.
        skipped = ("prefill_urls", "bootstrap_port_annotation")
        for router_args in (SGLANG, VLLM):
            for field in dataclasses.fields(router_args):
                if field.name not in skipped:
                    args = router_args(**{field.name: field.default is False or 7})
                    errors = check(*flags_of(args)).stderr
                    self.assertNotIn("unexpected", errors, field.name)

    def test_fields_reach_the_configuration_and_flags_override(self) -> None:
        args = SGLANG(
            prefill_urls=[("https://127.0.0.1:1", 9), ("https://127.0.0.1:2", None)],
            decode_urls=["https://127.0.0.1:3"],
            service_discovery=True,
            selector={"app": "a", "tier": "b"},
            ca_cert_paths=["/a.pem", "/b c.pem"],
            client_cert_path="/cert.pem",
            client_key_path="/key.pem",
            max_payload_size=1 << 20,
            redis_url="redis://127.0.0.1:4",
        )
        result = check(*flags_of(args), "--set", "gateway.retries=2")
        self.assertEqual(result.stderr, "")
        self.assertEqual(result.stdout.count("[[engines]]"), 3)
        for line in (
            'bootstrap = "http://127.0.0.1:9"',
            'selector = "app=a,tier=b"',
            'ca = ["/a.pem", "/b c.pem"]\ncert = "/cert.pem"\nkey = "/key.pem"',
            'max_body = "1MiB"',
            "retries = 2",
        ):
            self.assertIn(line, result.stdout)

    def test_bad_arguments_raise(self) -> None:
        with self.assertRaisesRegex(TypeError, "found Namespace, allowed"):
            seam.launch_router(argparse.Namespace())
        with self.assertRaisesRegex(seam.Error, "status 2"):
            seam.launch_router(SGLANG(jwt_issuer="issuer"), "--check")

    def test_the_api_key_stays_off_the_command_line(self) -> None:
        for flags in (
            [*flags_of(SGLANG(api_key="sesame"))],
            [*flags_of(VLLM(api_key="sesame"))],
            ["--api-key=old", "--api_key", "sesame", "--check"],
        ):
            arguments, environment = command(*flags)
            self.assertNotIn("sesame", " ".join(arguments))
            self.assertEqual(environment["SEAM_API_KEY"], "sesame")
        for flags in (["--api-key"], ["--api-key", "one", "two"]):
            self.assertRaisesRegex(seam.Error, "allowed one key", command, *flags)

    def test_the_api_key_guards_the_workers(self) -> None:
        with launched(SGLANG(api_key="sesame")) as (url, _):
            worker = {"url": f"{url}/missing"}
            for key, expected in (("", 401), ("wrong", 401), ("sesame", 202)):
                with closing(send(url, "POST", "/workers", worker, key)) as sent:
                    self.assertEqual(sent.getresponse().status, expected)

    def test_only_a_key_or_the_flag_lets_other_hosts_add_workers(self) -> None:
        for flags, is_open in (
            ([], False),
            (["--api-key=sesame"], True),
            (["--allow-worker-changes"], True),
        ):
            config = check(*flags).stdout
            self.assertIn("allow_local_worker_changes = true", config)
            self.assertEqual("allow_worker_changes = true" in config, is_open, flags)

    def test_a_killed_launcher_leaves_no_gateway(self) -> None:
        with launched(VLLM()) as (url, process):
            self.assertEqual(health(url), 200)
            process.kill()
            wait_until(lambda: health(url) is None, "the port is closed")
