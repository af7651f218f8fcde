#!/usr/bin/python3 -IS
"""A tool that runs as a persistent worker or for one action. Each line of its argument file is a command,
many of them for what a worker should not do."""

import base64
import json
import os
import subprocess
import sys
import threading

IS_WORKER = "--persistent_worker" in sys.argv
JSON = "--json" in sys.argv
OUT = os.fdopen(os.dup(1), "wb", 0)
LOCK = threading.Lock()
CANCELLED = {}
MEMORY = []
OPEN_FILES = []
BARRIER = threading.Barrier(2)
INTERRUPTED_ALLOCATION = """
import ctypes, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
file, fallocate, long = open(sys.argv[1], "w"), ctypes.CDLL(None).fallocate, ctypes.c_long
any(fallocate(file.fileno(), 0, long(0), long(1 << 17)) for _ in range(1000000))
signal.setitimer(signal.ITIMER_REAL, 0)
"""


def read_varint(stream):
    value, shift = 0, 0
    while byte := stream.read(1):
        value |= (byte[0] & 127) << shift
        shift += 7
        if byte[0] < 128:
            return value
    sys.exit(0)


def varint(value):
    text = bytearray()
    while value > 127:
        text.append(value & 127 | 128)
        value >>= 7
    return bytes(text) + bytes([value])


class Message:
    """Decodes the fields of a protobuf message, which are varints and strings."""

    def __init__(self, encoded):
        self.rest, self.at = encoded, 0

    def read(self, count):
        self.at += count
        return self.rest[self.at - count : self.at]

    def fields(self):
        while self.at < len(self.rest):
            key = read_varint(self)
            value = read_varint(self)
            yield key >> 3, self.read(value) if key & 7 == 2 else value


def read_request():
    request = {"arguments": [], "inputs": {}, "id": 0, "cancel": False, "directory": ""}
    if JSON:
        line = sys.stdin.buffer.readline()
        if not line:
            sys.exit(0)
        if "--lenient" in sys.argv and not line.startswith(b"{"):
            return read_request()
        message = json.loads(line)
        for file in message.get("inputs", []):
            request["inputs"][file["path"]] = base64.b64decode(file["digest"]).decode()
        request["arguments"] = message.get("arguments", [])
        request["id"] = message.get("requestId", 0)
        request["cancel"] = message.get("cancel", False)
        request["directory"] = message.get("sandboxDir", "")
        return request
    for number, value in Message(sys.stdin.buffer.read(read_varint(sys.stdin.buffer))).fields():
        if number == 1:
            request["arguments"].append(value.decode())
        elif number == 2:
            file = dict(Message(value).fields())
            request["inputs"][file[1].decode()] = file[2].decode()
        else:
            request[{3: "id", 4: "cancel", 5: "verbosity", 6: "directory"}[number]] = value
    if isinstance(request["directory"], bytes):
        request["directory"] = request["directory"].decode()
    return request


def respond(number, code, output, cancelled=False):
    if JSON:
        response = {"exitCode": code, "output": output, "requestId": number, "wasCancelled": cancelled}
        encoded = json.dumps(response).encode() + b"\n"
    else:
        text = output.encode()
        encoded = b"\x08" + varint(code) + b"\x12" + varint(len(text)) + text
        encoded += b"\x18" + varint(number) + b"\x20" + varint(int(cancelled))
        encoded = varint(len(encoded)) + encoded
    with LOCK:
        OUT.write(encoded)


def list_files(top):
    for directory, below, files in os.walk(top):
        for name in files + below:
            yield os.path.relpath(os.path.join(directory, name), top)


def run(request):
    """Runs the commands of a request; returns the exit code and the output."""
    output = []
    for line in request["arguments"]:
        verb, *words = line.split(" ")
        paths = [os.path.join(request["directory"], word) for word in words]
        if verb == "copy":
            with open(paths[0], "rb") as source, open(paths[1], "wb") as target:
                target.write(source.read())
        elif verb == "write":
            os.makedirs(os.path.dirname(paths[0]) or ".", exist_ok=True)
            with open(paths[0], "w") as target:
                target.write(" ".join(words[1:]))
        elif verb == "grow":
            with open(paths[0], "wb") as target:
                target.write(b"x" * int(words[1]))
            # The command `spoil` of a later action writes to this file.
            OPEN_FILES.append(open(paths[0], "r+b"))
        elif verb == "allocate":
            # It hides the error.
            os.system(f"touch {paths[0]}; fallocate -l {' '.join(words[1:])} {paths[0]} 2>/dev/null; rm {paths[0]}")
        elif verb == "interrupt" and IS_WORKER:
            subprocess.run([sys.executable, "-c", INTERRUPTED_ALLOCATION, paths[0]])
        elif verb == "spoil":
            for file in OPEN_FILES:
                file.write(b"spoilt")
                file.flush()
        elif verb == "keep":
            MEMORY.append(b"x" * (int(words[0]) << 20))
        elif verb == "child":
            # The tool does not notice when this child is killed.
            os.system(f"dd if=/dev/zero of=/dev/null bs={words[0]}M count=1 2>/dev/null")
        elif verb == "cpus":
            output.append(str(len(os.sched_getaffinity(0))))
        elif verb == "say":
            output.append(" ".join(words))
        elif verb == "list":
            output.extend(sorted(list_files(request["directory"] or ".")))
        elif verb == "inputs":
            output.extend(f"{path} {digest}" for path, digest in sorted(request["inputs"].items()))
        elif verb == "stat":
            found = os.stat(paths[0])
            output.append(f"{found.st_mode:o} {found.st_size} {found.st_nlink} {found.st_uid == os.getuid()}")
        elif verb == "time":
            output.append(str(int(os.stat(paths[0]).st_mtime)))
        elif verb == "fail":
            return 1, "it fails"
        elif verb == "try":
            for attempt in (
                lambda: open(paths[0], "a").write("more"),
                lambda: os.link(paths[0], paths[0] + ".linked"),
                lambda: os.chmod(paths[0], 0o700),
                lambda: os.mkdir(os.path.join(os.path.dirname(paths[0]), "new")),
                lambda: os.rename(paths[0], paths[0] + ".moved"),
            ):
                try:
                    attempt()
                    output.append("done")
                except OSError:
                    output.append("refused")
        elif IS_WORKER and verb == "together":
            BARRIER.wait()
        elif IS_WORKER and verb == "fail-here":
            return 1, "it fails here"
        elif IS_WORKER and verb == "end":
            print("the worker exits now", file=sys.stderr, flush=True)
            os._exit(3)
        elif IS_WORKER and verb == "babble":
            OUT.write(b"Compiling, which takes a while, as everybody who waits for it knows\n")
        elif IS_WORKER and verb == "stray":
            respond(99, 0, "")
        elif IS_WORKER and verb == "hang":
            print("the worker hangs now", file=sys.stderr, flush=True)
            CANCELLED.setdefault(request["id"], threading.Event()).wait()
            return None, ""
    return 0, "\n".join(output)


def serve(request):
    code, output = run(request)
    respond(request["id"], code or 0, output, code is None)


if not IS_WORKER:
    lines = [line for name in sys.argv if name[0] == "@" for line in open(name[1:])]
    code, output = run({"arguments": [line.strip("\n") for line in lines], "directory": ""})
    sys.stderr.write(output)
    sys.exit(code)

if "--deaf" in sys.argv:
    sys.stdin.buffer.read()

while True:
    request = read_request()
    if request["cancel"]:
        CANCELLED.setdefault(request["id"], threading.Event()).set()
    else:
        threading.Thread(target=serve, args=[request], daemon=True).start()
