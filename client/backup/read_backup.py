#!/usr/bin/python3
"""Restore a Cairn backup to a sparse raw image, without Cairn. Written from FORMAT.md alone.

Usage: read_backup.py STORE_DIR KEY_FILE VOLUME@BACKUP OUTPUT

KEY_FILE has the KEK in hexadecimal. VOLUME is a volume's name, or the folder of its series. BACKUP may be `latest`.
OUTPUT must not exist, and is incomplete after a failure. Debian 12: apt install python3-cryptography python3-zstandard
"""
import hmac
import io
import json
import re
import sys
import uuid
from contextlib import suppress
from pathlib import Path

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

FORMAT, BLOCK, CHUNK_BLOCKS, LOST = 3, 4096, 16384, 1
FRAME, PACK_INDEX, PAGE, MAP_INDEX, MANIFEST, CATALOG = range(1, 7)


def need(condition, problem):
    if not condition:
        raise ValueError(problem)


class Fields(io.BytesIO):
    def take(self, length):
        need(len(data := self.read(length)) == length, "a field is cut short")
        return data

    def u(self, bits): return int.from_bytes(self.take(bits // 8), "little")
    def text(self): return self.take(self.u(32)).decode()
    def run(self): return f"{self.u(64):010}-{self.take(16).hex()}"
    def option(self, item): return item() if self.u(8) else None
    def list(self, item): return [item() for _ in range(self.u(32))]


class Sealed:
    def __init__(self, store, key, name):
        self.name, self.data = name, (store / name).read_bytes()
        self.cipher = AESGCM(hmac.digest(key, b"cairn-object-1:" + name.encode(), "sha256"))
        need(self.data.endswith(b"CAIRNBAK"), f"{name} is damaged: it has no trailer")
        version = int.from_bytes(self.data[-12:-8], "little")
        need(version == FORMAT, f"{name} is damaged or too new: it has format {version}")

    def part(self, kind, offset=None):
        """The fields of the part at this offset, or else of the last part."""
        if offset is None:
            offset = int.from_bytes(self.data[-16:-12], "little")
        end = offset + 4 + int.from_bytes(self.data[offset:offset + 4], "little")
        with suppress(InvalidTag, zstandard.ZstdError):
            plain = self.cipher.decrypt(offset.to_bytes(12, "little"), self.data[offset + 4:end], bytes([kind]))
            return Fields(zstandard.decompress(plain))
        raise ValueError(f"{self.name} is damaged in the part at offset {offset}")


def store_key(store, key_file):
    about, kek = json.loads((store / "cairn-store").read_text()), key_file.read_text().strip()
    need(about["format"] == FORMAT, f"the store has format {about['format']}, not {FORMAT}")
    need(re.fullmatch("[0-9a-fA-F]{64}", kek), f"{key_file} must have 64 hexadecimal digits")
    store_id, name = uuid.UUID(about["id"]).bytes, "*-" + "[0-9a-f]" * 32
    paths = [*store.glob(f"keys/{name}"), *store.glob(f"spare-keys/{about['id']}/{name}")]
    for path in paths:
        with suppress(InvalidTag, OSError, ValueError):
            f = Fields(path.read_bytes())
            need(f.u(32) == FORMAT, "the key object has another format")
            nonce, sealed, ticket = f.take(12), f.take(48), f.text().encode()
            key = AESGCM(bytes.fromhex(kek)).decrypt(nonce, sealed, b"cairn-store-key-1" + store_id + ticket)
            if store_id == hmac.digest(key, b"cairn-check-1", "sha256")[:16]:
                return key
    raise ValueError("no key object opens: the key is wrong, or its objects are damaged or forged")


def find_backup(store, key, volume, backup):
    """The backup's series and run."""
    paths = sorted(store.glob("*/log/" + "[0-9]" * 10 + "-" + "[0-9a-f]" * 32 + ".catalog"))
    newest = {p.parts[-3]: p.name for p in paths if re.fullmatch("[0-9a-f-]{36}-[0-9]+", p.parts[-3])}
    found = {}
    for series in [volume] if volume in newest else newest:
        f = Sealed(store, key, f"{series}/log/{newest[series]}").part(CATALOG)
        _cluster, _cluster_name, _id, name, _tenant = f.take(16), f.text(), f.u(64), f.text(), f.option(f.text)
        if volume in (name, series):
            found[series] = f
    need(found, f"the store has no volume {volume}")
    need(len(found) == 1, f"several series are called {volume}; name one of {', '.join(found)}")
    (series, f), matches = found.popitem(), []
    for position in range(f.u(32)):
        name, time, _snapshot, _schedule = f.text(), f.u(64), f.take(16), f.option(f.text)
        _group, _set, run = f.option(lambda: f.take(20)), f.option(f.text), f.run()
        _sizes_and_flags, _writer, _set_state = f.take(34), f.option(f.text), f.u(8)
        if backup in (name, "latest"):
            # An earlier backup that is stamped over a day later than this one had a wrong clock.
            matches = [it for it in matches if it[0] <= time + 86_400_000]
            matches.append((time, position, run))
    need(matches, f"{volume} has no backup {backup}")
    return series, max(matches)[2]


def places_of(page):
    """The place of each block of a chunk."""
    n, places = page.u(32), []
    for extent in zip(*[page.take(n) for _ in range(6)]):
        places += [int.from_bytes(extent[:4], "little")] * int.from_bytes(extent[4:], "little")
    need(len(places) == CHUNK_BLOCKS, "a page does not cover its chunk")
    return places


def restore(store, key, series, run, out):
    f = Sealed(store, key, f"{series}/data/{run}/manifest").part(MANIFEST)
    size, _encrypted = f.u(64), f.u(8)
    _settings, _domain = f.list(lambda: f.u(8)), f.list(lambda: f.u(8))
    out.truncate(size)
    lost = 0
    for section, map_run, _ in f.list(lambda: (f.u(32), f.run(), f.take(24))):
        section_map = Sealed(store, key, f"{series}/data/{map_run}/{section}.map")
        f = section_map.part(MAP_INDEX)
        packs = f.list(lambda: (f.u(32), f.run(), f.u(32), f.take(12), f.u(32)))
        pages = dict(f.list(lambda: (f.u(32), places_of(section_map.part(PAGE, f.u(32))))))
        lost += sum(places.count(LOST) for places in pages.values())
        for place, pack_run, number, _, live in packs:
            pack = Sealed(store, key, f"{series}/data/{pack_run}/{number}.pack")
            f, given = pack.part(PACK_INDEX), 0
            f.take(16 * f.u(32))  # the hashes
            for _, offset in f.list(lambda: (f.u(64), f.u(32))):
                frame = pack.part(FRAME, offset)
                chunk = frame.u(32)
                for block in frame.list(lambda: frame.u(16)):
                    data, at = frame.take(BLOCK), (chunk * CHUNK_BLOCKS + block) * BLOCK
                    if chunk in pages and pages[chunk][block] == place:
                        out.seek(at)
                        out.write(data[:max(0, size - at)])
                        given += 1
            need(given == live, f"{pack.name} is damaged: it gave {given} blocks, not {live}")
    need(not lost, f"{lost} blocks are lost: the cluster could not read them. The image has zeroes there")


if __name__ == "__main__":
    if len(sys.argv) != 5 or "@" not in sys.argv[3]:
        sys.exit(__doc__)
    try:
        store = Path(sys.argv[1])
        key = store_key(store, Path(sys.argv[2]))
        series, run = find_backup(store, key, *sys.argv[3].split("@", 1))
        with open(sys.argv[4], "xb") as out:
            restore(store, key, series, run, out)
    except (OSError, ValueError) as error:
        sys.exit(f"The restore failed: {error}")
