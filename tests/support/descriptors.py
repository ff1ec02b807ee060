"""File descriptors above 1,023, which a busy process has and ``select`` cannot watch."""

import os
import resource
import select
from contextlib import ExitStack, contextmanager


def is_readable(file, seconds=0):
    poller = select.poll()
    poller.register(file, select.POLLIN)
    return bool(poller.poll(seconds * 1000))


@contextmanager
def low_descriptors_taken():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as cleanup:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
        cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        descriptor = 0
        while descriptor < 1024:
            descriptor = os.open(os.devnull, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
        yield
