"""Cairn volume driver for OpenStack Cinder.

Read `driver`, then `hosts`. DESIGN.md, in Cairn's source, explains the rules OS1 to OS9.
"""

# `build-packages` replaces this with Cairn's version.
__version__ = "0.0.0"
