"""Moves real bytes between two engines over TCP. The kernel neither copies nor keeps them, so they cost little CPU."""

import os
import queue
import socket
import struct
import threading
import time
from dataclasses import dataclass
from typing import Any

PORT = 5700
# A pull fails after this long without a byte, about as an RDMA queue pair does after seven retries of a second.
GIVE_UP_S = 7
MAX_BYTES = 1 << 27
SIZE = struct.Struct("!Q")


def background(target: Any, *args: Any) -> None:
    threading.Thread(target=target, args=args, daemon=True).start()


def serve(address: str) -> None:
    """Answers each size that it reads with that many bytes."""
    listener = socket.create_server((address, PORT))
    zeros = os.memfd_create("kv")
    os.ftruncate(zeros, MAX_BYTES)

    def answer(connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with connection:
            try:
                while order := connection.recv(SIZE.size, socket.MSG_WAITALL):
                    (left,) = SIZE.unpack(order)
                    while left:
                        left -= os.sendfile(connection.fileno(), zeros, 0, left)
            except OSError:
                pass

    while True:
        background(answer, listener.accept()[0])


@dataclass
class Pull:
    size: int
    order: Any
    posted: float
    ended: float = 0.0
    ok: bool = False
    stall_s: float = 0.0


class Puller:
    """A connection to a prefill engine. Like a queue pair it works in order, and an error fails all that is posted."""

    def __init__(self, address: str, done: "queue.SimpleQueue[Pull]") -> None:
        self.address, self.done = address, done
        self.posted: queue.SimpleQueue[Pull] = queue.SimpleQueue()
        self.connection: socket.socket | None = None
        self.sink = bytearray(1 << 20)
        background(self.work)

    def work(self) -> None:
        failed_at = 0.0
        while pull := self.posted.get():
            if pull.posted > failed_at:
                if pull.stall_s:
                    time.sleep(pull.stall_s)
                try:
                    self.read(pull.size)
                    pull.ok = True
                except OSError:
                    failed_at = time.monotonic()
                    self.reset()
            pull.ended = time.monotonic()
            self.done.put(pull)

    def read(self, left: int) -> None:
        if not self.connection:
            self.connection = socket.create_connection((self.address, PORT), GIVE_UP_S)
            self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection.sendall(SIZE.pack(left))
        while left:
            wanted = min(left, len(self.sink))
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)
            # MSG_TRUNC discards the bytes instead of copying them.
            got = self.connection.recv_into(self.sink, wanted, socket.MSG_TRUNC)
            if not got:
                raise ConnectionResetError
            left -= got

    def reset(self) -> None:
        if self.connection:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
            self.connection = None
