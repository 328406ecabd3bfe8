"""Runs the example's client against three nodes. The arguments are their folder, and each one's address and pid."""

import os
import queue
import signal
import sys
import threading
import unittest
from pathlib import Path

import grpc
from conveyor_client import WINDOW, BatchError, Client, Node, Update

FOLDER, ADDRESSES, PIDS = Path(sys.argv[1]), sys.argv[2::2], [int(pid) for pid in sys.argv[3::2]]
FILES = ("client-ca.pem", "clients/operator.key", "clients/operator.pem")
TLS = grpc.ssl_channel_credentials(*((FOLDER / "certs" / name).read_bytes() for name in FILES))
TIMEOUT = 120


class ExampleClient(unittest.TestCase):
    """A command is the name of a counter, and its response is the new count."""

    def client(self, addresses: list[str] = ADDRESSES) -> Client:
        client = Client(addresses, TLS, TIMEOUT)
        self.addCleanup(client.close)
        return client

    def test_a_batch_and_a_watch_go_on_when_their_leader_is_killed(self) -> None:
        self.assertEqual(self.client().propose(["/kill"]), [1])
        with grpc.secure_channel(ADDRESSES[0], TLS) as channel:
            status, leader = Node(channel).method("Cluster", "Status"), 0
            while not leader:
                leader = status({}, TIMEOUT).leader_id
        client = self.client(ADDRESSES[leader - 1 :] + ADDRESSES[: leader - 1])
        watch, total = client.watch("/kill"), 1500
        state = next(watch)
        self.assertEqual((state.written, state.is_whole), ({"/kill": 1}, True))
        updates: queue.Queue[Update] = queue.Queue()

        killed, submit = threading.Event(), client._submit

        def submit_last_after_kill(node: Node, commands: list[bytes], first_seq: int, batch: BatchError) -> None:
            # The kill is meant to hit a window in flight. However late it is, the batch has not ended.
            self.assertTrue(len(batch.responses) < total - 2 * WINDOW or killed.wait(TIMEOUT))
            submit(node, commands, first_seq, batch)

        client._submit = submit_last_after_kill

        def follow() -> None:
            for update in watch:
                updates.put(update)
                if update.written["/kill"] == 300:
                    os.kill(PIDS[leader - 1], signal.SIGKILL)
                    killed.set()
                if update.written["/kill"] == total:
                    return

        threading.Thread(target=follow, daemon=True).start()
        counts = list(range(2, total + 1))
        self.assertEqual(client.propose(["/kill"] * len(counts)), counts)
        seen = [updates.get(timeout=TIMEOUT) for _ in counts]
        self.assertEqual([(one.written, one.is_whole) for one in seen], [({"/kill": n}, False) for n in counts])
        self.assertEqual(client.query("/kill"), total)

    def test_a_batch_stops_at_a_refused_command(self) -> None:
        client = self.client()
        with self.assertRaises(BatchError) as stopped:
            client.propose(["/refusal", "/forbidden", "/refusal"])
        self.assertEqual((stopped.exception.responses, stopped.exception.unknown), ([1], 0))
        self.assertIn("PERMISSION_DENIED", str(stopped.exception.__cause__))
        self.assertEqual(client.propose(["/refusal"]), [2])

    def test_a_batch_waits_out_a_quota(self) -> None:
        self.assertEqual(self.client().propose(["/quota", "/later", "/later", "/quota"]), [1, 1, 2, 2])

    def test_a_lost_session_is_replaced(self) -> None:
        client = self.client()
        self.assertEqual(client.propose(["/session"]), [1])
        lost = {"session": client._session, "forward": True}
        client._retry(lambda node: node.method("MachineCommands", "CloseSession")(lost, TIMEOUT))
        self.assertEqual(client.propose(["/session"] * 2), [2, 3])


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], verbosity=2)
