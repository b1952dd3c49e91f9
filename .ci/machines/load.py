"""load.py write|verify JOURNAL COMMAND…: checked writes to the NBD server on the standard I/O of COMMAND.

Both modes first verify the whole volume against the journal. `write` then writes until SIGTERM. It verifies each range
before it overwrites it, so no lost write is hidden by a later one. Any wrong sector or I/O error ends the program.

Writes are numbered from 1, and each sector names its volume, its position and its write. The journal has these lines:

    sent WRITE SECTOR COUNT   before the request
    acked WRITE SECONDS       after the response, with the time since the load's previous response
    found WRITE SECTOR        a write without a response has reached this sector
    settled                   the other sectors of such writes still had their old content, and must keep it
"""

import hashlib
import os
import random
import signal
import sys
import time

import nbd

SECTOR = 512
SECTORS_PER_BLOCK = 8
SECTORS_PER_READ = 512
QUEUE_DEPTH = 4
# Limits the load to 8 IOPS, which leaves the emulated machines time for recovery.
SECONDS_PER_ROUND = 1


class Journal:
    """What the volume must contain. A new process replays the file."""

    def __init__(self, path):
        self.volume = os.path.splitext(os.path.basename(path))[0]
        self.last_write = 0
        self.writes = {}  # The write that each sector holds. Other sectors hold zeroes.
        self.in_flight = {}  # The sectors of each write without a response.
        self.file = open(path, "a+", buffering=1)
        self.file.seek(0)
        for line in self.file:
            self.apply(*line.split())

    def record(self, *words):
        self.file.write(" ".join(map(str, words)) + "\n")
        self.apply(*words)

    def apply(self, kind, write=0, *rest):
        write = int(write)
        if kind == "sent":
            first, count = map(int, rest)
            self.in_flight[write] = range(first, first + count)
            self.last_write = write
        elif kind == "acked":
            self.writes.update(dict.fromkeys(self.in_flight.pop(write), write))
        elif kind == "found":
            self.writes[int(rest[0])] = write
        elif kind == "settled":
            self.in_flight.clear()
        else:
            sys.exit(f"the journal of {self.volume} has an unknown record '{kind}'")

    def content(self, sector, write):
        if write == 0:
            return bytes(SECTOR)
        label = f"{self.volume} sector {sector} write {write}\n".encode()
        return label + hashlib.shake_128(label).digest(SECTOR - len(label))

    def check(self, sector, data):
        expected = self.writes.get(sector, 0)
        if data == self.content(sector, expected):
            return
        for write, sectors in self.in_flight.items():
            if sector in sectors and data == self.content(sector, write):
                self.record("found", write, sector)
                return
        sys.exit(f"WRONG DATA in {self.volume}: sector {sector} must hold write {expected}, but has {data[:40]}")


def verify(disk, journal, sectors):
    data = bytes(disk.pread(len(sectors) * SECTOR, sectors.start * SECTOR))
    for index, sector in enumerate(sectors):
        journal.check(sector, data[index * SECTOR : (index + 1) * SECTOR])


def verify_volume(disk, journal):
    size = disk.get_size() // SECTOR
    for first in range(0, size, SECTORS_PER_READ):
        verify(disk, journal, range(first, min(first + SECTORS_PER_READ, size)))
    print(f"{journal.volume} is correct; {len(journal.in_flight)} writes were in flight", flush=True)
    journal.record("settled")


def choose_ranges(size):
    """One range in each slice of the volume, so that concurrent writes never overlap. A quarter are unaligned."""
    part = size // QUEUE_DEPTH
    for start in range(0, size, part):
        unit = 1 if random.random() < 0.25 else SECTORS_PER_BLOCK
        count = unit * random.choice((1, 1, 1, 2, 3, 16))
        first = random.randrange(start, start + part - count + 1, unit)
        yield range(first, first + count)


def write_until_stopped(disk, journal):
    stop = []
    signal.signal(signal.SIGTERM, lambda *_: stop.append(True))
    last_response = time.monotonic()
    while not stop:
        began = time.monotonic()
        ranges = list(choose_ranges(disk.get_size() // SECTOR))
        for sectors in ranges:
            verify(disk, journal, sectors)
        requests = {}
        for sectors in ranges:
            write = journal.last_write + 1
            journal.record("sent", write, sectors.start, len(sectors))
            data = bytearray().join(journal.content(sector, write) for sector in sectors)
            # No FUA and no flush: Cairn guarantees that every acknowledged write is durable.
            requests[disk.aio_pwrite(nbd.Buffer.from_bytearray(data), sectors.start * SECTOR)] = write
        while requests:
            disk.poll(-1)
            for cookie in list(requests):
                if disk.aio_command_completed(cookie):
                    now = time.monotonic()
                    journal.record("acked", requests.pop(cookie), f"{now - last_response:.2f}")
                    last_response = now
        time.sleep(max(0, began + SECONDS_PER_ROUND - time.monotonic()))


def main(mode, path, *command):
    journal = Journal(path)
    disk = nbd.NBD()
    disk.set_export_name(journal.volume)
    disk.connect_command(list(command))
    verify_volume(disk, journal)
    if mode == "write":
        write_until_stopped(disk, journal)
    disk.shutdown()


main(*sys.argv[1:])
