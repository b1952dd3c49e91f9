"""writer.py write|check DIR: checked writes to a file system, until DIR.stop exists; or the check of all of them.

Each thread overwrites the slots of its own file, past the cache, and first reads what it wrote there last. It also
appends to a log with fsync, which goes through the journal. DIR.N, outside the file system, counts what thread N has
had acknowledged.
"""
import mmap, os, sys, threading, time

mode, top = sys.argv[1:]
SLOTS = 7
# The last one does not fit into the socket's buffer.
SIZES = [4096, 4096, 32768, 512 << 10]


def work(thread, size):
    slots = os.open(f"{top}/slots{thread}", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    log, buf = open(f"{top}/log{thread}", "a+b", 0), mmap.mmap(-1, size)

    def stamp(count):
        return b"%d %13d\n" % (thread, count)

    def check(count):
        if count >= 0:
            buf[:16] = bytes(16)
            os.preadv(slots, [buf], count % SLOTS * size)
            assert buf[:] == stamp(count) * (size // 16), (thread, count, buf[:16])

    if mode == "check":
        total = os.path.getsize(f"{top}.{thread}")
        log.seek(0)
        assert total > 0 and log.read() == b"".join(map(stamp, range(total)))
        for count in range(total - SLOTS, total):
            check(count)
        return
    acknowledged, count = open(f"{top}.{thread}", "wb", 0), 0
    while not os.path.exists(f"{top}.stop"):
        check(count - SLOTS)
        buf[:] = stamp(count) * (size // 16)
        assert os.pwrite(slots, buf, count % SLOTS * size) == size
        log.write(stamp(count))
        os.fsync(log.fileno())
        count += acknowledged.write(b".")
        time.sleep(0.5 + size / 1e6)


def fail(failure):
    print(top, repr(failure.exc_value), flush=True)
    os._exit(1)


threading.excepthook = fail
for arguments in enumerate(SIZES):
    threading.Thread(target=work, args=arguments).start()
