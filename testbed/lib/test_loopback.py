"""Tests that the ports which the testbed hands out do not collide with those that agents derive from them."""

import socket
import unittest
from unittest.mock import patch

from lib import loopback

# An agent beside an engine binds its mesh port, its default rail's port and the port for probes of the KV network.
AGENT_OFFSETS = (0, 1000, 3000)


class FreePortsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(patch.object(loopback, "_reserved", set()))

    def test_no_two_agents_need_the_same_port(self) -> None:
        mesh_ports = [loopback.free_port() for _ in range(400)]
        bound = [port + offset for port in mesh_ports for offset in AGENT_OFFSETS]
        self.assertEqual(len(set(bound)), len(bound))

    def test_a_port_is_skipped_if_another_program_holds_its_rail_port(self) -> None:
        blocked, usable = loopback.free_ports(2)
        loopback._reserved.clear()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind((loopback.HOST, blocked + 1000))
            with patch("random.sample", return_value=[blocked, usable]):
                self.assertEqual(loopback.free_port(), usable)
