#!/usr/bin/env python3
"""Opens sockets and replaces itself with a program that inherits them, as systemd does for a socket unit.

open_sockets.py NAMES SOCKET... -- PROGRAM ARGUMENT...
NAMES becomes LISTEN_FDNAMES; with - that variable is not set. A SOCKET is HOST,PORT or a path.
"""
import os
import socket
import sys

end = sys.argv.index("--")
names, addresses, program = sys.argv[1], sys.argv[2:end], sys.argv[end + 1 :]
opened = []
for address in addresses:
    if "," in address:
        host, port = address.split(",")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        sock = socket.socket(family)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, int(port)))
    else:
        sock = socket.socket(socket.AF_UNIX)
        sock.bind(address)
    sock.listen(128)
    opened.append(sock)
# The sockets have to be descriptors 3, 4, … First they are moved out of that range.
moved = [os.dup(sock.fileno()) for sock in opened]
moved = [sock if sock > 100 else os.dup2(sock, 100 + index) for index, sock in enumerate(moved)]
for index, sock in enumerate(moved):
    os.dup2(sock, 3 + index, inheritable=True)
os.closerange(3 + len(moved), 200)
os.environ["LISTEN_FDS"] = str(len(moved))
os.environ["LISTEN_PID"] = str(os.getpid())
if names != "-":
    os.environ["LISTEN_FDNAMES"] = names
os.execv(program[0], program)
