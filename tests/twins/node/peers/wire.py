"""Protocol buffers without a schema, for the few flat messages of CSI's node service."""
from collections import defaultdict
from collections.abc import Iterator


def encode(number: int, value: bytes | str | int) -> bytes:
    """One field. Numbers and lengths must be below 128."""
    if isinstance(value, int):
        return bytes([number << 3, value])
    content = value.encode() if isinstance(value, str) else value
    return bytes([number << 3 | 2, len(content)]) + content


def varint(stream: Iterator[int]) -> int | None:
    value = 0
    for position, byte in enumerate(stream):
        value |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return value
    return None


class Message:
    def __init__(self, data: bytes) -> None:
        self.numbers: dict[int, int] = defaultdict(int)
        self.parts: dict[int, list[bytes]] = defaultdict(list)
        stream = iter(data)
        while key := varint(stream):
            value = varint(stream) or 0
            if key & 7 == 0:
                self.numbers[key >> 3] = value
            else:
                self.parts[key >> 3].append(bytes(next(stream) for _ in range(value)))

    def texts(self, number: int) -> list[str]:
        return [part.decode() for part in self.parts[number]]

    def text(self, number: int) -> str:
        return "".join(self.texts(number))

    def message(self, number: int) -> Message:
        return Message(b"".join(self.parts[number]))

    def mapping(self, number: int) -> dict[str, str]:
        return {entry.text(1): entry.text(2) for entry in map(Message, self.parts[number])}
