"""Skip the final garbage collection in test subprocesses, where it takes a third of a short command's time."""

import atexit
import gc

atexit.register(gc.freeze)
