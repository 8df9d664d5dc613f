"""The functions of Windows that Python does not wrap. On other systems the module is empty. Errors are OSError."""

import sys

if sys.platform == "win32":
    import ctypes
    import errno
    import msvcrt
    import os
    from ctypes import wintypes

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.CreateFileW.restype = wintypes.HANDLE

    _GENERIC_READ = 0x8000_0000
    _GENERIC_WRITE = 0x4000_0000
    _SHARE_ALL = 0x7
    _CREATE_NEW = 1
    _CREATE_ALWAYS = 2
    _OPEN_EXISTING = 3
    _OPEN_ALWAYS = 4
    _ATTRIBUTE_NORMAL = 0x80
    _LOCK_FAIL_IMMEDIATELY = 0x1
    _LOCK_EXCLUSIVE = 0x2
    _VIRTUAL_TERMINAL_PROCESSING = 0x4
    ERROR_SHARING_VIOLATION = 32
    _ERROR_LOCK_VIOLATION = 33

    class _Overlapped(ctypes.Structure):
        _fields_ = (
            ("status", ctypes.c_void_p),
            ("count", ctypes.c_void_p),
            ("offset", ctypes.c_uint64),
            ("event", wintypes.HANDLE),
        )

    def _get_handle(descriptor: int) -> wintypes.HANDLE:
        return wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))

    def open_file(path: str, flags: int, *, is_shared: bool = True) -> int:
        """Open a file as `os.open` does, in binary mode. Others may rename and delete it, as on POSIX.

        If it is not shared, nobody can open it until all processes that have this handle have closed it.
        """
        access = {os.O_WRONLY: _GENERIC_WRITE, os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE}.get(flags & 3, _GENERIC_READ)
        creation = {
            0: _OPEN_EXISTING,
            os.O_CREAT: _OPEN_ALWAYS,
            os.O_CREAT | os.O_TRUNC: _CREATE_ALWAYS,
            os.O_CREAT | os.O_EXCL: _CREATE_NEW,
        }[flags & (os.O_CREAT | os.O_TRUNC | os.O_EXCL)]
        if "\0" in path:
            raise ValueError("embedded null character")
        sharing = _SHARE_ALL if is_shared else 0
        handle = _kernel.CreateFileW(path, wintypes.DWORD(access), sharing, None, creation, _ATTRIBUTE_NORMAL, None)
        if handle == wintypes.HANDLE(-1).value:
            code = ctypes.get_last_error()
            raise OSError(0, describe_error(code), path, code)
        return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)

    def lock_file(descriptor: int, *, is_shared: bool, waits: bool) -> None:
        """Lock one byte far behind the end of the file, because a lock also keeps others from reading its bytes."""
        flags = (0 if is_shared else _LOCK_EXCLUSIVE) | (0 if waits else _LOCK_FAIL_IMMEDIATELY)
        if not _kernel.LockFileEx(_get_handle(descriptor), flags, 0, 1, 0, ctypes.byref(_Overlapped(offset=1 << 40))):
            if (code := ctypes.get_last_error()) == _ERROR_LOCK_VIOLATION:
                raise BlockingIOError(errno.EAGAIN, "the file is locked")
            raise ctypes.WinError(code)

    def prepare_console(descriptor: int, *, is_output: bool) -> bool:
        """Let a console interpret escape sequences. Returns False if the descriptor is no console."""
        mode = wintypes.DWORD()
        if not _kernel.GetConsoleMode(_get_handle(descriptor), ctypes.byref(mode)):
            return False
        if is_output:
            _kernel.SetConsoleMode(_get_handle(descriptor), mode.value | _VIRTUAL_TERMINAL_PROCESSING)
        return True

    def describe_error(code: int) -> str:
        return ctypes.FormatError(code).strip().rstrip(".")
