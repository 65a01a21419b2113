"""The text beside a committed offset of Kafka. It has no errors: words that we did not write are ignored.

A part in angle brackets is compressed first, because changed Base64 never passes zlib's checksum.
"""

import re
import zlib
from base64 import b64decode, b64encode

from streamfw_kafka.admin.group_status import parse_commit_facts
from streamfw_kafka.protocol.attempts import AttemptNotes, AttemptState
from streamfw_kafka.protocol.finished_offsets import MAX_MAPPED_OFFSETS, finished_in, finished_word

OFFSET = 5090


def seeds():
    yield b"v=2 at=5090 tried=<[[0,1,0,0]]> pause=1:<[%d]>" % (2**62 - 1)
    for count in range(12):
        notes = AttemptNotes("", OFFSET, "first")
        for at in range(count):
            notes.record_attempt(
                OFFSET + at * at, at + 1, AttemptState(at % 3), at % 2 * 7.5, "ValueError: é" * (at % 2)
            )
        done = finished_word(OFFSET, "1101" * count**3)
        text = f"open=3 read=5100 due=1764500400 since=1764496800 {notes.words(OFFSET)} {done}".encode()
        yield text
        yield re.sub(rb"(?<=[=:])eJ[\w+/]+=*", lambda one: b"<%b>" % zlib.decompress(b64decode(one[0])), text)


def parse(data):
    text = re.sub(rb"<([^>]*)>", lambda one: b64encode(zlib.compress(one[1])), data).decode(errors="replace")
    parse_commit_facts(text)
    assert len(finished_in(text, OFFSET)) <= MAX_MAPPED_OFFSETS
    for holder in "first", "second":
        notes = AttemptNotes(text, OFFSET, holder)
        assert len(notes.by_offset) <= 10_000
        for offset in notes.by_offset:
            assert 0 <= notes.delay_left(offset) <= 3e12
        assert len(notes.words(OFFSET)) < 4096
