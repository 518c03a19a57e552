"""The swarm's protocol: any bytes become a message or are refused."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster_reconciler.actors.swarm import frames
from cluster_reconciler.actors.swarm.frames import FrameBuffer, FrameError, Hello, decode, encode

FIELDS = {"version": 1, "run_id": 7, "node": "worker-0", "attempt": 3, "session_id": 5}
FIELDS |= {"swactor_id": "swactor", "token": "token"}
HELLO = Hello(**FIELDS)


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        (HELLO, {"type": "hello"} | FIELDS),
        (frames.Heartbeat(), {"type": "heartbeat"}),
        (frames.Leave("bye"), {"type": "leave", "reason": "bye"}),
        (frames.Welcome(0.5), {"type": "welcome", "version": 1, "heartbeat_s": 0.5}),
        (frames.Refused("no"), {"type": "refused", "reason": "no"}),
    ],
)
def test_a_heartbeat_protocol_message_is_encoded_as_a_four_byte_length_followed_by_a_json_object(
    message, fields
):
    frame = encode(message)
    assert (int.from_bytes(frame[:4], "big"), json.loads(frame[4:])) == (len(frame) - 4, fields)


@given(st.lists(st.integers(1, 40), min_size=1))
def test_heartbeat_protocol_messages_decode_correctly_however_the_byte_stream_is_split(cuts):
    messages = [
        HELLO,
        frames.Heartbeat(),
        frames.Heartbeat(),
        frames.Heartbeat(),
        frames.Leave("bye"),
    ]
    stream = b"".join(map(encode, messages))
    buffer, found, at = FrameBuffer(), [], 0
    for cut in [*cuts, len(stream)]:
        found += [decode(frame) for frame in buffer.feed(stream[at : at + cut])]
        at += cut
    assert found == messages


@given(st.binary(max_size=300))
def test_the_heartbeat_decoder_raises_only_its_own_error_type_on_arbitrary_bytes(data):
    try:
        assert isinstance(decode(data), Hello | frames.Heartbeat | frames.Leave)
    except FrameError as error:
        assert str(error)


@pytest.mark.parametrize("length", [0, frames.FRAME_BYTES_MAX + 1, 2**32 - 1])
def test_a_heartbeat_protocol_message_is_rejected_as_soon_as_its_length_prefix_is_zero_or_too_large(
    length,
):
    with pytest.raises(FrameError, match=f"invalid frame length {length};"):
        list(FrameBuffer().feed(length.to_bytes(4, "big")))


def test_the_heartbeat_protocol_accepts_a_message_of_exactly_the_maximum_size():
    body = b"x" * frames.FRAME_BYTES_MAX
    assert list(FrameBuffer().feed(frames.FRAME_BYTES_MAX.to_bytes(4, "big") + body)) == [body]


@pytest.mark.parametrize(
    ("changed", "kind", "reason"),
    [
        ({"version": 2}, "version", "it speaks version 2 of the swarm protocol"),
        ({"version": 2, "run_id": "other"}, "version", "it speaks version 2"),
        ({"type": "goodbye"}, "message", "Invalid value 'goodbye'"),
        ({"run_id": "7"}, "message", r"Expected `int`, got `str` - at `\$\.run_id`"),
        ({"node": ""}, "message", "length >= 1"),
        ({"swactor_id": "x" * 1001}, "message", "length <= 1000"),
    ],
)
def test_an_invalid_heartbeat_handshake_message_is_refused_with_the_reason(changed, kind, reason):
    with pytest.raises(FrameError, match=reason) as raised:
        decode(json.dumps({"type": "hello"} | FIELDS | changed).encode())
    assert raised.value.kind == kind


def test_a_heartbeat_protocol_message_with_deeply_nested_json_is_refused():
    with pytest.raises(FrameError):
        decode(b"[" * 60_000)
