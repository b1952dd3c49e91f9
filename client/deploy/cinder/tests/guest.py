"""Calls the functions of `brick.py` in the Linux guest, with one line of JSON for each request and response."""

import json
import socket

ADDRESS = ("10.0.0.21", 1001)
BOUND_S = 600
_stream = None


def start():
    """Opens the connection that all forked processes use, one after the other."""
    global _stream
    _stream = socket.create_connection(ADDRESS, BOUND_S).makefile("rw")


def call(function, *arguments):
    """Returns the function's result, or raises its error."""
    print(json.dumps([function, *arguments]), file=_stream, flush=True)
    response = json.loads(_stream.readline() or '{"error": "brick.py has exited: see console.log"}')
    if "error" in response:
        raise RuntimeError(response["error"])
    return response["result"]
