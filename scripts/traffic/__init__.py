"""The loads of scripts/bench_traffic.sh."""
