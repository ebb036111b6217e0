"""Tests of the ways to connect to an agent, and of losing the agent."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import seam_orchestrator as seam
from agents import TOKEN, Agent, seamctl


class Access(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        environment = mock.patch.dict(os.environ)
        environment.start()
        self.addCleanup(environment.stop)
        for name in ("SEAM_AGENT", "SEAM_TOKEN", "SEAM_TOKEN_FILE", "SEAM_CA"):
            os.environ.pop(name, None)

    def start(self, api: str = "") -> Agent:
        agent = Agent(self.folder, "prefill", api=api)
        self.addCleanup(agent.kill)
        return agent

    def assert_let_in(self, client: seam.Client) -> None:
        self.assertFalse(client.cancel("nothing")["changed"])

    def test_without_the_token_nobody_is_let_in(self) -> None:
        agent = self.start()
        for token in (None, "not-the-token-of-this-agent"):
            with self.assertRaises(seam.Problem) as raised:
                seam.Client(agent.url, token=token).cancel("nothing")
            self.assertEqual(raised.exception.status, 401)

    def test_the_environment_says_what_arguments_do_not(self) -> None:
        agent = self.start()
        os.environ["SEAM_AGENT"] = f"{agent.url}/"
        os.environ["SEAM_TOKEN_FILE"] = str(agent.token_file)
        self.assert_let_in(seam.Client())
        os.environ.update(SEAM_TOKEN=TOKEN, SEAM_TOKEN_FILE=str(self.folder / "none"))
        self.assert_let_in(seam.Client())
        os.environ.update(SEAM_TOKEN="wrong", SEAM_AGENT="wrong")
        self.assert_let_in(seam.Client(agent.url, token_file=agent.token_file))

    def test_a_unix_socket(self) -> None:
        self.assert_let_in(seam.Client(self.start().socket, token=TOKEN))

    def test_https_takes_a_trusted_certificate_for_that_name_alone(self) -> None:
        ca = self.folder / "api-ca"
        seamctl("certs", "init", ca)
        seamctl("certs", "issue", ca, "api", "--san", "127.0.0.1")
        agent = self.start(f'tls = {{cert = "{ca}/api.pem", key = "{ca}/api-key.pem"}}')
        url = f"https://{agent.address}"
        with self.assertRaisesRegex(seam.NoAnswer, "certificate verify failed"):
            seam.Client(url, token=TOKEN).cancel("nothing")
        os.environ["SEAM_CA"] = str(ca / "ca.pem")
        self.assert_let_in(seam.Client(url, token=TOKEN))
        with self.assertRaisesRegex(seam.NoAnswer, "mismatch"):
            seam.Client(url.replace("127.0.0.1", "localhost")).cancel("nothing")

    def test_what_cannot_be_used_is_refused_at_once(self) -> None:
        for url in ("", "host:7980", "ftp://host", "http://", "unix://relative/path"):
            with self.subTest(url), self.assertRaisesRegex(ValueError, "HOST:PORT"):
                seam.Client(url)
        with self.assertRaises(FileNotFoundError):
            seam.Client(token_file=self.folder / "none")
        with self.assertRaisesRegex(ValueError, "no certificates"):
            seam.Client("https://127.0.0.1", ca=__file__)

    def test_no_error_shows_a_secret(self) -> None:
        for url, token in [(None, "secret\nmore"), ("http://me:secret@host", None)]:
            with self.assertRaises(ValueError) as raised:
                seam.Client(url, token=token)
            self.assertNotIn("secret", str(raised.exception))

    def test_events_end_when_the_agent_shuts_down(self) -> None:
        agent = self.start()
        events = seam.Client(agent.url, token=TOKEN).events()
        agent.shut_down()
        for event in events:
            self.assertIn("kind", event)

    def test_an_agent_that_dies_is_no_answer(self) -> None:
        agent = self.start()
        client = seam.Client(agent.socket, token=TOKEN)
        events = client.events()
        agent.kill()
        with self.assertRaises(seam.NoAnswer):
            list(events)
        with self.assertRaisesRegex(seam.NoAnswer, agent.name):
            client.cancel("nothing")
