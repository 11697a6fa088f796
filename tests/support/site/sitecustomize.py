"""Reduce garbage collection in test subprocesses, where it takes a third of a short command's time."""

import atexit
import gc

gc.set_threshold(20_000)
atexit.register(gc.freeze)
