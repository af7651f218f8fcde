# Looks for a blob, writes it and reads it back, over connections with frames and windows of several
# sizes. Ends with an error where a reply is not the right one.
# Argument: HOST:PORT. Messages are encoded by hand, so that the script needs grpcio only.
import hashlib
import random
import sys

import grpc


def number(value):
    head = b""
    while value > 127:
        head += bytes([value & 127 | 128])
        value >>= 7
    return head + bytes([value])


def field(tag, content):
    return number(tag << 3 | 2) + number(len(content)) + content


PIECE = 1_000_000
FIND = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs"
SETTINGS = {
    "as usual": {},
    "small frames": {"max_frame_size": 16_384, "write_buffer_size": 1},
    "large frames": {"max_frame_size": 16_777_215, "write_buffer_size": 8 << 20},
    "small windows": {"lookahead_bytes": 100, "bdp_probe": 0},
    "large windows": {"lookahead_bytes": 64 << 20, "bdp_probe": 0},
    "no header table": {"hpack_table_size.decoder": 0, "hpack_table_size.encoder": 0},
}
for name, settings in SETTINGS.items():
    options = [(f"grpc.http2.{key}", value) for key, value in settings.items()]
    options.append(("grpc.use_local_subchannel_pool", 1))  # a connection of its own
    blob = random.randbytes(3_000_001)
    blob_hash = hashlib.sha256(blob).hexdigest()
    resource = f"blobs/{blob_hash}/{len(blob)}"
    digest = field(2, field(1, blob_hash.encode()) + number(2 << 3) + number(len(blob)))
    parts = [
        field(1, f"uploads/a/{resource}".encode())
        + number(2 << 3) + number(at)
        + number(3 << 3) + number(at + PIECE >= len(blob))
        + field(10, blob[at : at + PIECE])
        for at in range(0, len(blob), PIECE)
    ]
    with grpc.insecure_channel(sys.argv[1], options) as channel:
        find = channel.unary_unary(FIND)
        assert find(digest, timeout=60) == digest, name
        write = channel.stream_unary("/google.bytestream.ByteStream/Write")
        assert write(iter(parts), timeout=60) == number(1 << 3) + number(len(blob)), name
        assert find(digest, timeout=60) == b"", name
        read = channel.unary_stream("/google.bytestream.ByteStream/Read")
        messages = list(read(field(1, resource.encode()), timeout=60))
        # Each message is one field of a blob's bytes behind its length.
        assert b"".join(m[1 + len(number(len(m))) :] for m in messages) == blob, name
