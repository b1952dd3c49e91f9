"""time-server.py ADDRESS BEGAN SLOWDOWN: serves the slow time of the test machines by SNTP (RFC 4330).

Cairn requires clocks within 1 s of each other, and an emulated machine boots with an error of up to 1 s.
"""

import socket
import struct
import sys
import time

SECONDS_FROM_1900_TO_1970 = 2208988800
VERSION_4_SERVER, STRATUM, PRECISION = 0x24, 1, -20

began, slowdown = map(int, sys.argv[2:])
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 123))
while True:
    request, client = server.recvfrom(48)
    seconds = began + (time.time() - began) / slowdown
    now = struct.pack("!Q", int((seconds + SECONDS_FROM_1900_TO_1970) * 2**32) % 2**64)
    header = struct.pack("!BBBb8x4s", VERSION_4_SERVER, STRATUM, request[2], PRECISION, b"LOCL")
    server.sendto(header + now + request[40:48] + now + now, client)
