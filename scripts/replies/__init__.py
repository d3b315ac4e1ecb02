"""The parts of scripts/compare_replies.py: a generator for each command family, and the runner."""
