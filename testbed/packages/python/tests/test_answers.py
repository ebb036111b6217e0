"""Tests of responses that no agent sends, from a mock on 127.0.0.1."""

import os
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import seam_orchestrator as seam

OK = b"HTTP/1.1 200 OK\r\n"
STREAM = OK + b"content-type: text/event-stream\r\n\r\n"


class Answers(unittest.TestCase):
    def serve(self, answer: bytes) -> str:
        """Starts a server that always sends this response, and returns its URL."""

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.wfile.write(answer)

            do_DELETE = do_GET

        server = HTTPServer(("127.0.0.1", 0), Handler)
        self.addCleanup(server.server_close)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def test_neither_proxies_nor_redirections_are_followed(self) -> None:
        other = self.serve(OK + b"\r\n{}")
        moved = self.serve(f"HTTP/1.1 307 Moved\r\nlocation: {other}\r\n\r\n".encode())
        with (
            mock.patch.dict(os.environ, http_proxy=other, no_proxy=""),
            self.assertRaisesRegex(seam.BadAnswer, "307"),
        ):
            seam.Client(moved).cancel("r")

    def test_a_page_is_no_answer_of_an_agent(self) -> None:
        for head in (OK, b"HTTP/1.1 502 Bad Gateway\r\n"):
            client = seam.Client(self.serve(head + b"\r\n<html>"))
            with self.assertRaisesRegex(seam.BadAnswer, "<html>"):
                client.cancel("r")
            with self.assertRaises(seam.BadAnswer):
                client.events()

    def test_an_answer_that_breaks_off(self) -> None:
        client = seam.Client(self.serve(OK + b"content-length: 9\r\n\r\n{}"))
        with self.assertRaisesRegex(seam.NoAnswer, "broke off"):
            client.cancel("r")

    def test_answers_and_events_are_bounded(self) -> None:
        client = seam.Client(self.serve(STREAM + b"data: 1234\n" * 100))
        with (
            mock.patch("seam_orchestrator._http.MAX_BYTES", 100),
            self.assertRaisesRegex(seam.BadAnswer, "more than 100"),
        ):
            client.cancel("r")
        with (
            mock.patch("seam_orchestrator._events.MAX_BYTES", 100),
            self.assertRaisesRegex(seam.BadAnswer, "more than 100"),
        ):
            list(client.events())

    def test_events_are_put_together_however_they_are_cut(self) -> None:
        stream = (
            b":\n\n"
            b'event: lagged\ndata: {"kind":"lagged","missed":3}\n\n'
            b'data: {"kind":\r\ndata: "lease"}\r\n\r\n'
        )
        client = seam.Client(self.serve(STREAM + stream))
        for piece_bytes in (1, 7, 1000):
            with mock.patch("seam_orchestrator._events.PIECE_BYTES", piece_bytes):
                self.assertEqual(
                    list(client.events()),
                    [{"kind": "lagged", "missed": 3}, {"kind": "lease"}],
                )
