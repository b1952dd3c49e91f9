"""break_sockets.py PID: shuts the sockets of an export's devices down, as the kernel does after a fault of its own."""
import ctypes, os, socket, sys

PIDFD_GETFD = 438
pid = int(sys.argv[1])
process, broken = os.pidfd_open(pid), 0
for fd in os.listdir(f"/proc/{pid}/fd"):
    try:
        each = socket.socket(fileno=ctypes.CDLL(None).syscall(PIDFD_GETFD, process, int(fd), 0))
    except (OSError, ValueError):
        continue
    # Only these have asked for a larger buffer.
    buffers = [each.getsockopt(socket.SOL_SOCKET, it) for it in (socket.SO_SNDBUF, socket.SO_RCVBUF)]
    if each.family == socket.AF_UNIX and buffers[0] > buffers[1]:
        each.shutdown(socket.SHUT_RDWR)
        broken += 1
assert broken > 0
