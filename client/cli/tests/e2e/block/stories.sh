# shellcheck shell=bash disable=SC2154
tell() { "$1"; }
short() { cairn attach demo --block; }
