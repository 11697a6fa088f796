"""Run by Python at the start of each process that the tests start: it then ends at once.

Otherwise Python looks for cycles in all that was imported, which takes a third of the time of a short command.
"""

import atexit
import gc

atexit.register(gc.freeze)
