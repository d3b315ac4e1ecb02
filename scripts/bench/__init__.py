"""The benchmark program, run by scripts/bench.sh.

A subject (`subjects/`) starts servers (`servers`), loads them (`generators`, `replay`, `client`) in
turns (`measure`), and yields rows, which `report` prints.
"""
