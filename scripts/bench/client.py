"""A blocking RESP2 client for servers on the loopback interface."""

import itertools
import re
import socket
from collections.abc import Iterable, Sequence
from typing import Self

from chaos.resp import encode
from jobs.leadership import until

Word = str | bytes | int
Command = Sequence[Word]
Reply = bytes | list["Reply"] | None


class ReplyError(RuntimeError):
    """An error reply."""


class Client:
    def __init__(self, port: int, timeout_seconds: float = 300) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout_seconds)
        self.input = self.socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.input.close()
        self.socket.close()

    def call(self, *command: Word) -> Reply:
        return self.pipeline([command])[0]

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        self.socket.sendall(b"".join(map(encode, commands)))
        return [self.read() for _ in commands]

    def read(self) -> Reply:
        line = self.input.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, text = line[:1], line[1:-2]
        if kind == b"-":
            raise ReplyError(text.decode(errors="replace"))
        if kind not in b"$*":
            return text
        if text == b"-1":
            return None
        if kind == b"$":
            return self.input.read(int(text) + 2)[:-2]
        return [self.read() for _ in range(int(text))]


def send_all(port: int, commands: Iterable[Command], depth: int = 1_000) -> int:
    """Sends commands in pipelines of `depth`, and returns their number. No reply may be null."""
    remaining, count = iter(commands), 0
    with Client(port) as client:
        while batch := list(itertools.islice(remaining, depth)):
            if None in (replies := client.pipeline(batch)):
                raise RuntimeError(f"{batch[replies.index(None)][:2]} found no value")
            count += len(batch)
    return count


def call(port: int, *command: Word) -> str:
    """Sends one command on a new connection, and returns its reply as text."""
    with Client(port) as client:
        reply = client.call(*command)
    return reply.decode(errors="replace") if isinstance(reply, bytes) else str(reply)


def try_call(port: int, *command: Word) -> str:
    """Like `call`, but returns the text of an error reply, and "" if the server is unreachable."""
    try:
        return call(port, *command)
    except ReplyError as error:
        return str(error)
    except OSError:
        return ""


def await_text(port: int, text: str, *command: str, seconds: float = 60) -> None:
    what = f"{' '.join(command)} on port {port} shows {text}"
    until(what, lambda: text in call(port, *command), seconds)


def read_info(port: int, field: str, section: str = "everything") -> int:
    if found := re.search(rf"\n{field}:(\d+)", call(port, "INFO", section)):
        return int(found[1])
    raise RuntimeError(f"the server on port {port} has no {field} in INFO")
