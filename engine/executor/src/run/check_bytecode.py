"""Prints 1 for each request whose bytecode is what its source compiles to, and 0 for any other.

Run with warnings as errors. It stays valid for Python 3.7, the first with hashes in its bytecode.
"""

import marshal
import os
from importlib.util import MAGIC_NUMBER

HEADER_BYTES: int = 16


def is_compiled_from(source: bytes, bytecode: bytes, level: int) -> bool:
    if not bytecode.startswith(MAGIC_NUMBER):
        return False
    try:
        code = compile(source, "", "exec", dont_inherit=True, optimize=level)
        return bool(code == marshal.loads(bytecode[HEADER_BYTES:]))
    except Exception:
        return False


# A sandbox has no standard input, so the file of standard error has the requests.
with open(2, "rb", closefd=False) as requests:
    requests.seek(0)
    for line in requests:
        level, source_bytes, bytecode_bytes = map(int, line.split())
        source, bytecode = requests.read(source_bytes), requests.read(bytecode_bytes)
        os.write(1, b"%d" % is_compiled_from(source, bytecode, level))
