"""pauses.py DIR: overwrites and checks a block until DIR.stop exists, and appends each duration to DIR.pauses."""
import mmap, os, sys, time

top = sys.argv[1]
block = os.open(f"{top}/block", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
written = mmap.mmap(-1, 4096)
read = mmap.mmap(-1, 4096)
count = 0
with open(f"{top}.pauses", "a", buffering=1) as pauses:
    while not os.path.exists(f"{top}.stop"):
        began = time.monotonic()
        if count > 0:
            os.preadv(block, [read], 0)
            assert read[:] == written[:], (count, read[:16])
        count += 1
        written[:] = b"%16d" % count * 256
        assert os.pwrite(block, written, 0) == 4096
        print(f"{time.monotonic() - began:.2f}", file=pauses)
        time.sleep(0.05)
