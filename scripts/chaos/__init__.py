"""Relays that can be cut, and a RESP codec, for the jobs and the benchmarks."""
