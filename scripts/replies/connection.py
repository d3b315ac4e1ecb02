"""A blocking RESP client that keeps the type and the exact bytes of every reply."""

import socket
from collections.abc import Sequence
from dataclasses import dataclass

from chaos.resp import encode

TIMEOUT_SECONDS = 30


@dataclass(frozen=True, order=True)
class Reply:
    """`kind` is the RESP type byte. A map's items are its keys and values in turn."""

    kind: str
    text: str = ""
    items: tuple["Reply", ...] = ()
    is_null: bool = False

    def __str__(self) -> str:
        if self.is_null:
            return f"{self.kind}null"
        if self.kind in "*~%>":
            return f"{self.kind}[{' '.join(map(str, self.items))}]"
        return ascii(self.text) if self.kind == "$" else self.kind + self.text


class Connection:
    """A connection to a local server. Texts are Latin-1, so a character stands for a byte."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.input = self.socket.makefile("rb")

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def call(self, *command: str) -> Reply:
        """Sends a command that must succeed."""
        reply = self.pipeline([command])[0]
        if reply.kind == "-":
            raise RuntimeError(f"{' '.join(command)}: {reply.text}")
        return reply

    def pipeline(self, commands: Sequence[Sequence[str]]) -> list[Reply]:
        requests = (encode([word.encode("latin-1") for word in one]) for one in commands)
        self.socket.sendall(b"".join(requests))
        return [self.read() for _ in commands]

    def read(self) -> Reply:
        line = self.input.readline().decode("latin-1")
        if not line.endswith("\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, rest = line[0], line[1:-2]
        if kind == "_" or (kind in "$*" and rest == "-1"):
            return Reply(kind, is_null=True)
        if kind in "$=!":
            return Reply(kind, self.input.read(int(rest) + 2)[:-2].decode("latin-1"))
        if kind in "*~%>":
            count = int(rest) * (2 if kind == "%" else 1)
            return Reply(kind, items=tuple(self.read() for _ in range(count)))
        return Reply(kind, rest)
