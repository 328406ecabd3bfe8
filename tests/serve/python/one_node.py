"""Calls a cluster of one node with grpcio. The arguments are the node's address, its folder and its process id."""

import contextlib
import os
import signal
import sys
import threading
import time
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from conveyor_client import Node

ADDRESS, FOLDER, PID = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
TIMEOUT = 300


class Router(Node):
    """The service Router."""

    def __init__(self, channel: grpc.Channel) -> None:
        grpc.channel_ready_future(channel).result(TIMEOUT)
        super().__init__(channel)

    def commit(self, source: str, offset: int) -> int:
        """Commits an offset, and returns the index of its entry."""
        return int(self.method("Router", "Propose")({"command": commit(source, offset)}, timeout=TIMEOUT).index)

    def offsets(self, source: str) -> list[int]:
        answer = self.method("Router", "GetSourceOffsets")({"source_id": source}, timeout=TIMEOUT)
        return [record.offset for record in answer.offsets]


def commit(source: str, offset: int) -> dict[str, Any]:
    return {"commit_source_offset": {"source_id": source, "offset": offset}}


def tls_channel(compression: grpc.Compression | None = None) -> grpc.Channel:
    files = ("client-ca.pem", "clients/operator.key", "clients/operator.pem")
    credentials = grpc.ssl_channel_credentials(*((FOLDER / "certs" / name).read_bytes() for name in files))
    return grpc.secure_channel(ADDRESS, credentials, compression=compression)


@contextlib.contextmanager
def stalled() -> Iterator[None]:
    """Stops the node during the block, but for 10 s at most, because a sender blocks once its socket is full."""
    timer = threading.Timer(10, os.kill, (PID, signal.SIGCONT))
    os.kill(PID, signal.SIGSTOP)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        os.kill(PID, signal.SIGCONT)


class OrdinaryClients(unittest.TestCase):
    def test_compressed_requests_are_applied(self) -> None:
        for compression in (grpc.Compression.Gzip, grpc.Compression.Deflate):
            with tls_channel(compression) as channel:
                # grpcio sends a message as it is if compression would not make it shorter.
                router, source = Router(channel), compression.name * 12
                router.commit(source, 7)
                self.assertEqual(router.offsets(source), [7])

    def test_a_unix_socket_needs_no_authority(self) -> None:
        with grpc.insecure_channel(f"unix:{FOLDER / 'operator.sock'}") as channel:
            router = Router(channel)
            router.commit("socket", 8)
            self.assertEqual(router.offsets("socket"), [8])

    def test_a_stream_takes_one_command_in_each_message(self) -> None:
        numbers = range(1, 5001)

        def requests() -> Iterator[dict[str, Any]]:
            # The stall lets unread frames pile up, however fast the node is.
            with stalled():
                for number in numbers:
                    yield {"items": [{"id": number, "command": commit("stream", number), "timeout_ms": 30_000}]}

        with tls_channel() as channel:
            router = Router(channel)
            answers = router.method("Router", "ProposeStream")(requests(), timeout=TIMEOUT)
            applied = [it.id for answer in answers for it in answer.outcomes if it.outcome.HasField("response")]
            self.assertEqual(sorted(applied), list(numbers))
            self.assertEqual(router.offsets("stream"), [numbers[-1]])

    def test_a_watch_outlasts_calls_that_time_out_during_a_stall(self) -> None:
        with tls_channel() as channel:
            router = Router(channel)
            watch = router.method("Router", "Watch")({}, timeout=TIMEOUT)
            self.assertTrue(next(watch).HasField("state"))
            propose = router.method("Router", "Propose")
            with stalled():
                calls = [propose.future({"command": {"noop": {}}}, timeout=0.5) for _ in range(200)]
                self.assertEqual({call.code() for call in calls}, {grpc.StatusCode.DEADLINE_EXCEEDED})
                # grpcio reports a timeout before it has sent the reset.
                time.sleep(0.2)
            index = router.commit("watched", 9)
            entry = next(it for told in watch for it in told.changes.entries if it.index == index)
            self.assertEqual([change.value.source_offset.offset for change in entry.changes], [9])


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], verbosity=2)
