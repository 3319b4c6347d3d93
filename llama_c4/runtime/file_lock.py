"""Lock an open file against the processes of every node that shares its file system.

`flock` is local to a node on GPFS, so Linux also takes an open file description (OFD) lock; see fcntl(2). Both kinds
end when the file is closed. `flock` remains because other systems have no OFD locks, and because it is the only kind
that processes of llama_c4 0.12 and earlier take and see.
"""

import errno
import fcntl
import os
import struct
import sys

# Linux's values. A Python that was built against an old C library does not define them.
_F_OFD_SETLK = 37
_F_OFD_SETLKW = 38


def lock_file(descriptor: int, *, shared: bool = False, wait: bool = False) -> None:
    """Lock a whole file until it is closed. An exclusive lock needs write access, and a shared lock read access.

    Raises:
        BlockingIOError: Another open file holds a conflicting lock, and `wait` is false.
        OSError: The file system does not support locks.
    """
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    fcntl.flock(descriptor, operation if wait else operation | fcntl.LOCK_NB)
    if sys.platform != "linux":
        return
    try:
        _take_ofd_lock(descriptor, shared=shared, wait=False)
    except BlockingIOError:
        # On NFS and SMB, the two kinds conflict (see flock(2)), so the obstacle may be our own flock. There, the OFD
        # lock excludes both kinds by itself.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        _take_ofd_lock(descriptor, shared=shared, wait=wait)
    except OSError as error:
        if error.errno != errno.EINVAL:  # a kernel without OFD locks has only flock
            raise


def _take_ofd_lock(descriptor: int, *, shared: bool, wait: bool) -> None:
    lock_type = fcntl.F_RDLCK if shared else fcntl.F_WRLCK
    whole_file = struct.pack("hhqqi4x", lock_type, os.SEEK_SET, 0, 0, 0)  # struct flock: type, whence, start, len, pid
    try:
        fcntl.fcntl(descriptor, _F_OFD_SETLKW if wait else _F_OFD_SETLK, whole_file)
    except PermissionError as error:  # a file system may report a conflict as EACCES instead of EAGAIN
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
