"""A client of any service with serde types. It learns the gRPC messages from a node, so it needs no generated code."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import grpc
import msgpack
from google.protobuf import any_pb2, descriptor_pool, empty_pb2, message_factory, unknown_fields
from grpc import StatusCode as Code
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

T = TypeVar("T")
NOT_KEPT = object()  # The response to a command that was applied, if it was lost and the cluster had not stored it.
NOT_APPLIED = 1  # A certainty of errors.proto.
WINDOW = 256  # How many numbers from its floor on a session accepts at every feature level.
ATTEMPT_S = 10  # A node gives each command 5 s.
PASSING = {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED, Code.UNKNOWN, Code.CANCELLED}
OPTIONS = [
    ("grpc.keepalive_time_ms", 5000),  # Pings reveal a silent node to a watch.
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", -1),  # The changes of one entry are never split.
]


class Failure(Exception):
    """A call or one of its commands has failed. `detail` is a message of errors.proto, or None."""

    def __init__(self, code: Code, message: str, detail: Any = None, may_pass: bool = True) -> None:
        super().__init__(f"{code.name}: {message}")
        self.code, self.detail, self.may_pass = code, detail, may_pass and code in PASSING


@dataclass(eq=False)
class BatchError(Exception):
    """The first `len(responses)` commands were applied, the next `unknown` may be, and the rest never will be."""

    responses: list[Any] = field(default_factory=list)
    unknown: int = 0

    def __str__(self) -> str:
        return f"{len(self.responses)} commands were applied, and the next {self.unknown} may be"


@dataclass
class Update:
    """The watched records that an entry has written and deleted. With `is_whole`, they replace all earlier ones."""

    index: int
    written: dict[str, Any]
    deleted: list[str]
    is_whole: bool


class Node:
    """A connection, with the types that its node describes."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel, self.types = channel, descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
        self._lock = threading.Lock()  # Two threads would load the same file twice, which is an error.

    def method(self, service: str, name: str) -> Any:
        """Returns a method that takes its requests as dictionaries."""
        with self._lock:
            method = self.types.FindServiceByName(f"conveyor.raft.v1.{service}").methods_by_name[name]
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        kinds = ["stream" if streams else "unary" for streams in (method.client_streaming, method.server_streaming)]
        path, call = f"/conveyor.raft.v1.{service}/{name}", getattr(self.channel, "_".join(kinds))
        return call(path, lambda fields: request(**fields).SerializeToString(), response.FromString)

    def detail(self, status: bytes) -> Any:
        """Returns the first detail of an encoded google.rpc.Status, which has them in field 3."""
        for part in unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(status)):
            if part.field_number == 3:
                packed = any_pb2.Any.FromString(part.data)
                with self._lock, contextlib.suppress(KeyError, grpc.RpcError):
                    described = self.types.FindMessageTypeByName(packed.TypeName())
                    return message_factory.GetMessageClass(described).FromString(packed.value)
        return None


class Client:
    """Uses one node until that fails. A call gives up after `timeout_s` without progress. Threads may share it."""

    def __init__(self, nodes: list[str], tls: grpc.ChannelCredentials | None = None, timeout_s: float = 30) -> None:
        channels = (
            grpc.secure_channel(to, tls, OPTIONS) if tls else grpc.insecure_channel(to, OPTIONS) for to in nodes
        )
        self._nodes, self._current, self._timeout_s = list(map(Node, channels)), 0, timeout_s
        self._lock, self._next_seq = threading.Lock(), 1
        self._session, self._founding, self._used = 0, [], 0.0

    def propose(self, commands: Sequence[Any]) -> list[Any]:
        """Applies the commands exactly once and in order, and returns their responses. Raises BatchError."""
        encoded, batch = [msgpack.packb(command) for command in commands], BatchError()
        with self._lock:
            first_seq, self._next_seq = self._next_seq, self._next_seq + len(encoded)
            if time.monotonic() - self._used > 300:
                self._session = 0  # If it expired behind a lost attempt, the outcome could not be learnt.
            try:
                while len(batch.responses) < len(encoded):
                    self._retry(lambda node: self._submit(node, encoded, first_seq, batch))
            except Failure as failure:
                raise batch from failure
        return batch.responses

    def query(self, query: Any) -> Any:
        """Answers a query from a state that has every command that was acknowledged before the call."""
        request = {"query": msgpack.packb(query)}
        return decode(self._retry(lambda node: node.method("Machine", "Read")(request, ATTEMPT_S)).answer)

    def watch(self, prefix: str) -> Iterator[Update]:
        """Yields all records, and then each change once. It yields all again if the node lacks the next changes."""
        position, founding = None, []

        def start(node: Node) -> tuple[Any, list[Any]]:
            call = node.method("MachineStreams", "Watch")({"prefixes": [prefix], "from": position}, metadata=founding)
            return call, list(itertools.islice(call, 1))

        while True:
            try:
                call, first = self._retry(start)
            except Failure as failure:
                if failure.code != Code.OUT_OF_RANGE or position is None:
                    raise
                position = None
                continue

            founding, records = founding_of(call) or founding, {}
            try:
                for message in itertools.chain(first, call):
                    if message.HasField("reset"):
                        position, records = None, {}
                    if message.HasField("progress"):
                        position = message.progress.index
                    records |= {record.key: decode(record.value) for record in message.state.records}
                    if message.state.complete:
                        yield Update(position := message.state.index, records, [], is_whole=True)
                        records = {}
                    for entry in message.changes.entries:
                        last = {change.key: change for change in entry.changes}
                        written = {key: decode(last[key].value) for key in last if last[key].HasField("value")}
                        yield Update(position := entry.index, written, list(last.keys() - written), is_whole=False)
            except grpc.RpcError:
                time.sleep(0.1)  # If the cause lasts, the next start meets it too.
            finally:
                call.cancel()

    def close(self) -> None:
        """Closes the connections. The session expires, or makes way for another."""
        for node in self._nodes:
            node.channel.close()

    def _submit(self, node: Node, commands: list[bytes], first_seq: int, batch: BatchError) -> None:
        """Sends the next commands once, and raises the failure of the first. A repeated command keeps its number."""
        if not self._session:
            open_session = node.method("MachineCommands", "OpenSession").with_call
            opened, call = open_session({"forward": True}, ATTEMPT_S, [("conveyor-raft-pooled", "1")])
            self._session, self._founding, self._used = opened.session, founding_of(call), time.monotonic()

        submit, done = node.method("MachineStreams", "Submit"), len(batch.responses)
        floor, items, size = first_seq + done, [], 0
        for nth, command in enumerate(commands[done : done + WINDOW]):
            if (size := size + len(command)) > 1 << 20 and items:
                break
            session = {"session": self._session, "seq": floor + nth, "floor": floor}
            items.append({"id": nth, "command": command, "session": session, "forward": True})

        earlier, batch.unknown = batch.unknown, max(batch.unknown, len(items))
        outcomes, data = {}, [b""] * len(items)
        for message in submit(iter([{"items": items}]), ATTEMPT_S, self._founding):
            for outcome in message.outcomes:
                outcomes[outcome.id] = outcome
                data[outcome.id] += outcome.data

        for nth, response in enumerate(data):
            failed = outcomes[nth].failure
            reason = getattr(detail := node.detail(failed.details), "reason", "")
            if failed.code and reason != "AnswerNotKept":
                # No command enters the log behind one that has not, but an earlier attempt may have.
                is_denied = failed.code == Code.PERMISSION_DENIED.value[0]
                if is_denied or reason == "Expired" or getattr(detail, "certainty", 0) == NOT_APPLIED:
                    batch.unknown = max(earlier - nth, 0)
                if reason == "Expired":
                    self._session = 0
                    if not batch.unknown:
                        raise Failure(Code.UNAVAILABLE, failed.message)
                elif nth > 0:
                    return
                raise Failure(next(code for code in Code if code.value[0] == failed.code), failed.message, detail)
            batch.responses.append(NOT_KEPT if failed.code else decode(response))
            batch.unknown, self._used = batch.unknown - 1, time.monotonic()

    def _retry(self, attempt: Callable[[Node], T]) -> T:
        """Waits out an overload, and goes on at the next node after any other failure that may pass."""
        end = time.monotonic() + self._timeout_s
        while True:
            node = self._nodes[current := self._current]
            try:
                return attempt(node)
            except grpc.RpcError as error:
                trailers = dict(error.trailing_metadata() or ())
                detail = node.detail(trailers.get("grpc-status-details-bin", b""))
                failure = Failure(error.code(), error.details(), detail, "conveyor-raft-host-error" not in trailers)
            except Failure as error:
                failure = error

            pause_ms = getattr(failure.detail, "retry_after_ms", 0)
            if failure.may_pass and not pause_ms:
                self._current, pause_ms = (current + 1) % len(self._nodes), 50
            if not failure.may_pass or time.monotonic() + pause_ms / 1000 > end:
                raise failure
            time.sleep(pause_ms / 1000)


def founding_of(call: Any) -> list[tuple[str, str]]:
    """The metadata by which a restored cluster refuses the sessions and the indexes of its predecessor."""
    return [(key, text) for key, text in call.initial_metadata() if key == "conveyor-raft-founding" and int(text, 16)]


def decode(data: bytes) -> Any:
    return msgpack.unpackb(data, strict_map_key=False)
